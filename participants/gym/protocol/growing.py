"""Splits a list that mostly grows at its end into an unchanged prefix and the new items."""

from __future__ import annotations

from typing import Any, Generic, TypeVar

from attrs import frozen

T = TypeVar("T")


@frozen
class GrowingList(Generic[T]):
    """A list, or an increment to one.

    Attributes:
        kept: For an increment, how many items of the earlier list come before `items`.
    """

    items: tuple[T, ...]
    kept: tuple[int] = (0,)

    def since(self, before: GrowingList[T]) -> GrowingList[T]:
        """Return the increment that turns `before` into this list."""
        kept = kept_of(before.items, self.items)
        return GrowingList(self.items[kept:], (kept,))

    def then(self, part: GrowingList[T]) -> GrowingList[T]:
        """Return this list with an increment applied. This is the inverse of `since`."""
        return GrowingList(self.items[: part.kept[0]] + part.items, self.kept)


def kept_of(before: tuple[Any, ...], now: tuple[Any, ...]) -> int:
    """Return the length of a common prefix, which may be shorter than the longest one.

    It searches from the end in doubling steps, because usually only the last item differs.
    """
    kept, step = len(before), 1
    while before[:kept] != now[:kept]:
        kept, step = max(0, kept - step), 2 * step
    return kept
