"""Loggers and text that are safe to display, although they quote servers, models and files."""

from __future__ import annotations

import logging
import re

from quiesce.util.secrets import redacted_urls

# Characters that move the cursor, end a line or change the text direction, and lone surrogates,
# which no terminal encoding supports.
_CONTROLS = "\x00-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069\ud800-\udfff"
_CONTROL, _IN_LINES = re.compile(f"[{_CONTROLS}]"), re.compile(rf"(?!\n)[{_CONTROLS}]")

_TRACEBACKS = logging.Formatter()


def plain(text: str, *, lines: bool = False) -> str:
    r"""Return the text as one line, with control characters as visible escapes such as `\x1b`.

    Args:
        lines: Keep newlines, as for a traceback or the end of a log.
    """
    return (_IN_LINES if lines else _CONTROL).sub(_escape, text)


def _escape(found: re.Match[str]) -> str:
    """Return the matched control character as a visible escape sequence."""
    return found[0].encode("unicode_escape").decode()


def counted(count: int, noun: str) -> str:
    """Format a count with its noun, such as "1 turn" or "3 turns"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def logger(name: str) -> logging.Logger:
    """Return the named logger, with a filter that escapes control characters and redacts URLs.

    Each message is then a single line, whichever handlers and formatters print it. Tracebacks keep
    their line breaks.
    """
    found = logging.getLogger(name)
    found.addFilter(_escape_record)
    return found


def _escape_record(record: logging.LogRecord) -> bool:
    """Escape and redact the record's message and traceback.

    A record that needs no escaping is left unchanged, because some handlers group by `msg`.
    """
    try:
        message = record.getMessage()
    except Exception:  # noqa: BLE001  an argument's `__str__` failed; the handlers report that
        return True
    if (shown := plain(redacted_urls(message))) != message:
        record.msg, record.args = shown, None
    if record.exc_info:
        raised = _TRACEBACKS.formatException(record.exc_info)
        if (shown := plain(redacted_urls(raised), lines=True)) != raised:
            # Formatters print `exc_text` if it is set. Clearing `exc_info` keeps them from
            # formatting the exception again.
            record.exc_info, record.exc_text = None, shown
    return True
