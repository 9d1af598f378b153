"""Parses Python source safely while other threads do the same."""

from __future__ import annotations

import ast
import contextlib

MAX_RETRIES = 20


def statements_of(source: str | bytes) -> list[ast.stmt]:
    """Return the top-level statements of the source. Raises what `ast.parse` does."""
    # On Python 3.11, a parse can fail if another begins meanwhile, even in a library that no
    # lock of ours could cover (https://github.com/python/cpython/issues/106905).
    for _ in range(MAX_RETRIES):
        with contextlib.suppress(SystemError):
            return ast.parse(source).body
    return ast.parse(source).body
