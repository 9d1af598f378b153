"""Parses requests that repeat long strings, such as images in base64, and decodes only new ones.

Each long string without escapes is cut out of the text, and compared with those of the rollout's
previous request. Unusual input is parsed in full.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from quiesce.util.json_values import json_of

MIN_BYTES = 1 << 14
SAMPLE_CHARS = 64
_MARK = f"text-{secrets.token_hex(16)}-"  # Random, so that no other string begins with it.


class LongStrings:
    """Remembers the long strings of one rollout's latest request. It is thread-safe."""

    def __init__(self) -> None:
        self._known: dict[tuple[int, str], str] = {}  # by their length and a sample

    def parse(self, body: bytes, parse: Callable[[bytes], Any]) -> Any:
        """Return what `parse(body)` would, but have it parse a shorter text if possible."""
        known = {}
        by_mark: dict[str, str] = {}
        pieces = []
        done = 0
        for start, end in _between_quotes(body):
            text = str(memoryview(body)[start:end], "latin-1")
            middle = len(text) // 2
            key = len(text), text[middle : middle + SAMPLE_CHARS]
            if (earlier := self._known.get(key, "")) == text:
                text = earlier
            elif "\\" in text or not text.isascii() or json_of(body[start - 1 : end + 1]) != text:
                continue
            mark = f"{_MARK}{len(by_mark)}"
            known[key] = by_mark[mark] = text
            pieces += [body[done:start], mark.encode()]
            done = end
        if by_mark:
            self._known = known
            value = parse(b"".join([*pieces, body[done:]]))
            if _fill_in(value, by_mark) == len(by_mark):
                return value
        return parse(body)


def _between_quotes(body: bytes) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each long stretch between two quotes that seems to be a string."""
    end = 0
    while (end := body.find(b'"', probe := end + MIN_BYTES)) >= 0:
        start = body.rfind(b'"', 0, probe) + 1
        if start and end - start >= MIN_BYTES and body[start] not in b":,]}":
            yield start, end


def _fill_in(value: Any, by_mark: Mapping[str, str]) -> int:
    """Replace the placeholders that are complete values with their strings, and return how many."""
    filled = 0
    holders: list[Any] = [value] if isinstance(value, dict) else []
    for holder in holders:
        for place, member in holder.items() if isinstance(holder, dict) else enumerate(holder):
            if isinstance(member, (dict, list)):
                holders.append(member)
            elif isinstance(member, str) and member.startswith(_MARK) and member in by_mark:
                holder[place] = by_mark[member]
                filled += 1
    return filled
