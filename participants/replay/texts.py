"""Long texts that repeat earlier ones, kept as what is new in them.

Each model call sends the whole conversation again, so whole bodies would grow with the square of
the turns. A `Patch` is the number of an earlier text, or 0, and then its pieces: a string stands
for itself, and two numbers for that slice of the earlier text.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

Patch = tuple[int | str, ...]

PROBE_CHARS = 48  # a shorter match is not worth its two numbers
SPLITS = 2  # finds what a sliding window kept, and the tools between messages and a changed seed
BASES = 4  # conversations that a loop can interleave without repeating them


class Patcher:
    """Makes the patches of one series of texts, or reads them in the same order."""

    def __init__(self) -> None:
        self._bases: dict[int, str] = {}  # by number, the oldest first

    def patch(self, number: int, text: str) -> Patch:
        tried = [(base, *_pieces(old, 0, text, SPLITS)) for base, old in self._bases.items()]
        patch = min([(0, text), *tried], key=_new_chars)
        self._remember(number, text, patch)
        return patch

    def text(self, number: int, patch: Patch) -> str:
        """The reverse. Raises ValueError for a patch that is not of this series."""
        base, *pieces = patch
        if base and base not in self._bases:
            raise ValueError(f"text {number} refers to text {base!r}, which is not at hand")
        old, rest = self._bases.get(int(base), ""), iter(pieces)
        text = "".join(at if isinstance(at, str) else old[at : int(next(rest, at))] for at in rest)
        self._remember(number, text, patch)
        return text

    def _remember(self, number: int, text: str, patch: Patch) -> None:
        """A text takes the place of one that it mostly repeats; else the shortest goes."""
        bases, base = self._bases, int(patch[0])
        if base and 4 * (len(text) - _new_chars(patch)) >= 3 * len(bases[base]):
            del bases[base]
        if len(text) >= PROBE_CHARS:
            if len(bases) == BASES:
                del bases[min(bases, key=lambda known: len(bases[known]))]
            bases[number] = text


def _new_chars(patch: Patch) -> int:
    return sum([len(piece) for piece in patch if isinstance(piece, str)])


def _pieces(old: str, offset: int, new: str, splits: int) -> Iterator[int | str]:
    """offset: of `old` in the text that the slices refer to."""
    head = _common_head(old, new)
    tail = _common_tail(old[head:], new[head:])
    end = len(old) - tail
    if head:
        yield from (offset, offset + head)
    yield from _middle(old[head:end], offset + head, new[head : len(new) - tail], splits)
    if tail:
        yield from (offset + end, offset + len(old))


def _middle(old: str, offset: int, new: str, splits: int) -> Iterator[int | str]:
    """Cuts both where the middle of `old` is in `new`."""
    at = len(old) // 2
    probe = old[at : at + PROBE_CHARS]
    found = new.find(probe) if splits and len(probe) == PROBE_CHARS else -1
    if found >= 0:
        yield from _pieces(old[:at], offset, new[:found], splits - 1)
        yield from _pieces(old[at:], offset + at, new[found:], splits - 1)
    elif new:
        yield new


def _common_head(one: str, other: str) -> int:
    return _longest(min(len(one), len(other)), lambda a, b: one[a:b] == other[a:b])


def _common_tail(one: str, other: str) -> int:
    return _longest(
        min(len(one), len(other)),
        lambda a, b: one[-b : -a or None] == other[-b : -a or None],
    )


def _longest(most: int, alike: Callable[[int, int], bool]) -> int:
    """By bisection, so that characters are compared in C; 0 for a match that is too short to
    matter. alike: is this range the same?"""
    if most < PROBE_CHARS or not alike(0, PROBE_CHARS):
        return 0
    least = PROBE_CHARS
    while least < most:
        middle = (least + most + 1) // 2
        least, most = (middle, most) if alike(least, middle) else (least, middle - 1)
    return least
