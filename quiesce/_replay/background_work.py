"""Follows the threads and processes that keep working while quiesce delays their run's call (H39).

The run's clock leaves that delay out, so such work seems to take less time than it did. That
matters only once the work has ended, which a server that outlives its run does not do.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

from attrs import define

from quiesce._replay.work_time import LONG_HOLD_S


@define(eq=False)
class _Work:
    """A thread, a process or a pool's item.

    Attributes:
        idle_s: Returns for how long it has been waiting, in total.
        idle_before_s: That time when the run's wait began, or None if it was not beside that wait.
        left_out_s: For how long it has worked in delays.
        delayed_s: The run's `BackgroundWork.delayed_s` after the last of those.
        may_miss_limit: Whether a time limit was met only because it left those delays out.
    """

    has_ended: Callable[[], bool]
    idle_s: Callable[[], float]
    idle_before_s: float | None
    left_out_s: float = 0.0
    delayed_s: float = 0.0
    may_miss_limit: bool = False


class BackgroundWork:
    """The work of one run whose end does not set its clock. Any thread may use this.

    Its methods take `lag_s`, which is how far the run's clock is behind the real time.

    Attributes:
        delayed_s: By how much the run's calls were delayed in total.
    """

    def __init__(self) -> None:
        self.delayed_s = 0.0
        self._running: dict[Hashable, _Work] = {}
        self._favoured: dict[Hashable, _Work] = {}  # That which has worked through a long delay.
        self._lag_s: float | None = None  # while the run waits for calls

    def add(
        self,
        key: Hashable,
        has_ended: Callable[[], bool],
        idle_s: Callable[[], float] = float,
        *,
        is_of_step: bool = False,
    ) -> None:
        # A step's own time is counted in full, so its work matters only beside later calls.
        self._running[key] = _Work(has_ended, idle_s, None if is_of_step else 0.0)

    def discard(self, key: Hashable) -> None:
        self._running.pop(key, None)
        self._favoured.pop(key, None)

    def begin_wait(self, lag_s: float) -> None:
        """Note that the run waits for a call, unless it already does."""
        if self._lag_s is not None:
            return
        self._lag_s = lag_s
        for key, work in self._running.copy().items():
            work.idle_before_s = work.idle_s()
            if work.has_ended():
                self._running.pop(key, None)

    def end_wait(self, lag_s: float) -> None:
        before_s = self._lag_s
        self._lag_s = None
        if before_s is None or (delay_s := lag_s - before_s) <= 0:
            return
        self.delayed_s += delay_s
        for key, work in self._running.copy().items():
            if work.idle_before_s is not None:
                work.left_out_s += max(0.0, delay_s - (work.idle_s() - work.idle_before_s))
                work.delayed_s = self.delayed_s
            if work.left_out_s >= LONG_HOLD_S:
                self._favoured[key] = work

    def note_limit_met(self, delayed_before_s: float, left_s: float) -> None:
        """Note that a time limit, which was set at this `delayed_s`, has ended with time left."""
        if self.delayed_s - delayed_before_s >= max(left_s, LONG_HOLD_S):
            for work in self._favoured.copy().values():
                work.may_miss_limit |= work.delayed_s - delayed_before_s >= LONG_HOLD_S

    def is_misleading(self, *, has_read_clock: bool) -> bool:
        """Return whether ended work may have seemed faster, or have met a limit, by a delay."""
        favoured = self._favoured.copy().values()
        return any((has_read_clock or it.may_miss_limit) and it.has_ended() for it in favoured)
