"""Searches long requests without reading their pictures one character at a time."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import AnyStr

WINDOW_CHARS = 8192
MAX_MATCH_CHARS = 64


def match_starts[AnyStr: (bytes, str)](
    pattern: re.Pattern[AnyStr], first: AnyStr, text: AnyStr, start: int = 0
) -> Iterator[int]:
    """Yield where a pattern matches. Its matches must be short, and must not overlap.

    `first` is the character that every match begins with. A stretch without it, such as base64, is
    skipped many times faster than a pattern could read it.
    """
    while (start := text.find(first, start)) >= 0:
        end = start + WINDOW_CHARS
        for found in pattern.finditer(text, start, end + MAX_MATCH_CHARS):
            if found.start() < end:
                yield found.start()
        start = end
