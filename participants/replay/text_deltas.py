"""Delta encoding for long texts that repeat earlier ones.

Each model call sends the whole conversation again, so complete bodies would grow with the square of
the turns. A `Patch` starts with the number of an earlier text (its base), or 0 for none. Its pieces
follow: a string stands for itself, and two numbers stand for that slice of the base. `find_repeats`
looks for earlier bytes anywhere in a text.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

Patch = tuple[int | str, ...]

PROBE_CHARS = 48  # a shorter match is not worth its two numbers
# The recursion depth. Two levels find what a sliding window retained, and the tool definitions
# between the messages and a changed seed.
SPLITS = 2
BASES = 4  # how many conversations a loop can interleave without each being stored again
MAX_REPEATS = 64  # in one text; each costs a search through all sources
PROBE_PLACES = (0.38, 0.62)  # fractions of a range, avoiding the middle where equal halves meet


class Patcher:
    """Encodes a series of texts as patches, or decodes those patches in the same order."""

    def __init__(self) -> None:
        self._bases: dict[int, str] = {}  # by number, the oldest first

    def patch(self, number: int, text: str) -> Patch:
        """Encode text `number` as a delta to the most similar recent text, and remember it."""
        patch: Patch = (0, text)
        saved_chars = 0
        for base, old in sorted(self._bases.items(), key=lambda item: -len(item[1])):
            if min(len(old), len(text)) < max(saved_chars + 1, PROBE_CHARS):
                break  # neither this base nor a shorter one can save more
            tried = (base, *_pieces(old, 0, text, SPLITS))
            if (saves_chars := len(text) - _new_chars(tried)) > saved_chars:
                patch, saved_chars = tried, saves_chars
        self._remember(number, text, patch)
        return patch

    def text(self, number: int, patch: Patch) -> str:
        """Decode a patch. Raise `ValueError` if its base is not in this series."""
        base, *pieces = patch
        if base and base not in self._bases:
            raise ValueError(f"text {number} refers to text {base!r}, which is not at hand")
        old, rest = self._bases.get(int(base), ""), iter(pieces)
        text = "".join(at if isinstance(at, str) else old[at : int(next(rest, at))] for at in rest)
        self._remember(number, text, patch)
        return text

    def _remember(self, number: int, text: str, patch: Patch) -> None:
        """Store a text as a base, replacing one that it mostly repeats, or the shortest if full."""
        bases, base = self._bases, int(patch[0])
        if base and 4 * (len(text) - _new_chars(patch)) >= 3 * len(bases[base]):
            del bases[base]
        if len(text) >= PROBE_CHARS:
            if len(bases) == BASES:
                del bases[min(bases, key=lambda known: len(bases[known]))]
            bases[number] = text


def _new_chars(patch: Patch) -> int:
    """Return how many characters the patch stores literally."""
    return sum([len(piece) for piece in patch if isinstance(piece, str)])


def _pieces(old: str, offset: int, new: str, splits: int) -> Iterator[int | str]:
    """Yield the patch pieces that build `new` from `old`, which is at `offset` in the base."""
    head = _common_head(old, new)
    tail = _common_tail(old[head:], new[head:])
    end = len(old) - tail
    if head:
        yield from (offset, offset + head)
    yield from _middle(old[head:end], offset + head, new[head : len(new) - tail], splits)
    if tail:
        yield from (offset + end, offset + len(old))


def _middle(old: str, offset: int, new: str, splits: int) -> Iterator[int | str]:
    """Split both texts where the middle of `old` occurs in `new`, and patch each half."""
    at = len(old) // 2
    probe = old[at : at + PROBE_CHARS]
    found = new.find(probe) if splits and len(probe) == PROBE_CHARS else -1
    if found >= 0:
        yield from _pieces(old[:at], offset, new[:found], splits - 1)
        yield from _pieces(old[at:], offset + at, new[found:], splits - 1)
    elif new:
        yield new


def _common_head(one: str, other: str) -> int:
    """Return the length of the common prefix, or 0 if it is too short to matter."""
    return _longest(min(len(one), len(other)), lambda a, b: one[a:b] == other[a:b])


def _common_tail(one: str, other: str) -> int:
    """Return the length of the common suffix, or 0 if it is too short to matter."""
    return _longest(
        min(len(one), len(other)),
        lambda a, b: one[-b : -a or None] == other[-b : -a or None],
    )


def _longest(most: int, alike: Callable[[int, int], bool]) -> int:
    """Return the length of a match like `_match_length`, or 0 if it is too short to matter."""
    if most < PROBE_CHARS or not alike(0, PROBE_CHARS):
        return 0
    return _match_length(PROBE_CHARS, most, alike)


def _match_length(least: int, most: int, alike: Callable[[int, int], bool]) -> int:
    """Return the length of a match, where `alike(a, b)` says whether that range is equal.

    It bisects, so that the characters are compared in C.
    """
    while least < most:
        middle = (least + most + 1) // 2
        least, most = (middle, most) if alike(least, middle) else (least, middle - 1)
    return least


class Repeat(NamedTuple):
    """`text[at : at + size]` equals `sources[source][start : start + size]`."""

    at: int
    size: int
    source: int
    start: int


def find_repeats(
    text: bytes, sources: Sequence[bytes], min_bytes: int, *, anchor: bytes = b""
) -> list[Repeat]:
    """Return parts of `text` that are also in a source, in order and without overlaps.

    It probes only a few places, so it finds what makes up much of the text and may miss the rest.
    No repeat splits a character of UTF-8.

    Args:
        text: The new text.
        sources: The earlier texts.
        min_bytes: The size of the smallest repeat to return.
        anchor: Bytes with which repeats tend to begin. Those are found however small their share.
    """
    found, gaps = list[Repeat](), deque([(0, len(text))] if sources else [])
    while gaps and len(found) < MAX_REPEATS:
        start, end = gaps.popleft()
        for at in _probes(text, start, end, anchor) if end - start >= min_bytes else ():
            repeat = _longest_repeat(text, sources, start, at, end)
            if repeat.size >= min_bytes:
                found.append(repeat)
                gaps += (start, repeat.at), (repeat.at + repeat.size, end)
                break
    return sorted(found)


def _probes(text: bytes, start: int, end: int, anchor: bytes) -> Iterator[int]:
    """Yield the offsets in `text[start:end]` at which to look for a repeat of earlier text."""
    last = end - PROBE_CHARS
    if anchor and start <= (at := text.find(anchor, start, end)) <= last:
        yield at
    # A probe that misses reads all sources, which a small gap in a long text is not worth.
    if start <= last and 8 * (end - start) >= len(text):
        yield from (start + int(share * (last - start)) for share in PROBE_PLACES)


def _longest_repeat(text: bytes, sources: Sequence[bytes], start: int, at: int, end: int) -> Repeat:
    """Return the longest repeat in `text[start:end]` around the probe at `at`; it may be empty."""
    probe, best = text[at : at + PROBE_CHARS], Repeat(at, 0, 0, 0)
    for index, source in enumerate(sources):
        if (found := source.find(probe)) >= 0:
            first, last = _extended(text, memoryview(source), found, (start, at, end))
            if last - first >= best.size:
                best = Repeat(first, last - first, index, found + first - at)
    return best


def _extended(
    text: bytes, source: memoryview, found: int, gap: tuple[int, int, int]
) -> tuple[int, int]:
    """Return the range of `text` that matches around a probe, which is at `found` in `source`."""
    start, at, end = gap
    first = at - _match_length(
        0,
        min(at - start, found),
        lambda a, b: text.startswith(source[found - b : found - a], at - b),
    )
    last = at + _match_length(
        PROBE_CHARS,
        min(end - at, len(source) - found),
        lambda a, b: text.startswith(source[found + a : found + b], at + a),
    )
    while first < last and _is_inside_character(text, first):
        first += 1
    while first < last and _is_inside_character(text, last):
        last -= 1
    return first, last


def _is_inside_character(text: bytes, at: int) -> bool:
    """Return whether the byte at this offset is a UTF-8 continuation byte."""
    return at < len(text) and text[at] & 0xC0 == 0x80
