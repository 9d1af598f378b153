"""Finds stop strings. A model server misses one that began before its request did."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple


class StopMatch(NamedTuple):
    """A stop string, the text before it, and the number of tokens up to its end."""

    string: str
    text_before: str
    length: int


async def first_stop(
    ids: Sequence[int], strings: Sequence[str], decode: Callable[[Sequence[int]], Awaitable[str]]
) -> StopMatch | None:
    """Return the stop string at which an uninterrupted generation would have ended."""
    text = await decode(ids) if strings else ""
    found = [string for string in strings if string in text]
    if not found:
        return None
    string = min(found, key=lambda string: text.index(string) + len(string))
    too_few, enough, middle = 0, len(ids), len(ids) - 1  # Usually the last token completed it.
    while middle > too_few:
        if string in await decode(ids[:middle]):
            enough = middle
        else:
            too_few = middle
        middle = (too_few + enough) // 2
    return StopMatch(string, text[: text.index(string)], enough)
