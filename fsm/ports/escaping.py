"""Escapes text from models, tools and users for display in a terminal or a log."""

from __future__ import annotations

import re

# Characters that move the cursor, end a line or change the text direction, and lone surrogates,
# which no terminal encoding supports.
_CONTROLS = "\x00-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069\ud800-\udfff"
_CONTROL, _IN_LINES = re.compile(f"[{_CONTROLS}]"), re.compile(rf"(?!\n)[{_CONTROLS}]")


def plain(text: str, *, lines: bool = False) -> str:
    r"""Return the text as one line, with control characters as visible escapes such as `\x1b`.

    Args:
        lines: Keep newlines, as for a traceback or the end of a log.
    """
    return (_IN_LINES if lines else _CONTROL).sub(_escape, text)


def _escape(found: re.Match[str]) -> str:
    return found[0].encode("unicode_escape").decode()
