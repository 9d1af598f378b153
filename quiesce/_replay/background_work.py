"""Follows the threads and processes that keep working while quiesce delays their run's call (H39).

The run's clock leaves that delay out, so such work seems to take less time than it did. That
matters only once the work has ended, which a server that outlives its run does not do.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from typing import Any

from attrs import define

from quiesce._replay.work_time import LONG_HOLD_S


@define(eq=False)
class _Item:
    work: weakref.ref[Any]  # A strong reference would keep the pipes of a forgotten process open.
    is_done: Callable[[Any], bool]
    left_out_s: float = 0.0
    is_beside_wait: bool = True

    @property
    def has_ended(self) -> bool:
        return (work := self.work()) is None or self.is_done(work)


class BackgroundWork:
    """The work of one run whose end does not set its clock. Any thread may use this.

    Its methods take `lag_s`, which is how far the run's clock is behind the real time.
    """

    def __init__(self) -> None:
        self._items: dict[_Item, None] = {}
        self._lag_s: float | None = None  # while the run waits for calls

    def add(self, work: object, is_done: Callable[[Any], bool]) -> None:
        """Follow a piece of work. It has also ended once nothing refers to it."""
        self._items[_Item(weakref.ref(work), is_done)] = None

    def discard(self, work: object) -> None:
        for item in self._items.copy():
            if item.work() is work:
                self._items.pop(item, None)

    def begin_wait(self, lag_s: float) -> None:
        """Note that the run waits for a call, unless it already does."""
        if self._lag_s is None:
            self._lag_s = lag_s
            for item in self._items.copy():
                item.is_beside_wait = not item.has_ended

    def end_wait(self, lag_s: float) -> None:
        if (before_s := self._lag_s) is not None:
            self._lag_s = None
            for item in self._items.copy():
                item.left_out_s += max(0.0, lag_s - before_s) if item.is_beside_wait else 0.0

    def peek_ended_s(self) -> float:
        """Return the longest time that was left out beside work that has now ended."""
        return _longest_s(item for item in self._items.copy() if item.has_ended)

    def take_ended_s(self) -> float:
        """Return that time, and forget the work that has ended."""
        ended = [item for item in self._items.copy() if item.has_ended]
        for item in ended:
            self._items.pop(item, None)
        return _longest_s(ended)


def _longest_s(items: Iterable[_Item]) -> float:
    return max((it.left_out_s for it in items if it.left_out_s >= LONG_HOLD_S), default=0.0)
