"""Follows the threads and processes that keep working while quiesce delays their run's call.

The run's clock leaves that delay out, so such work seems to take less time than it did. It need
not end for that to matter, because a shell or a worker passes on its result and stays.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

from attrs import define

from quiesce.replay.work_time import LONG_HOLD_S


@define(eq=False)
class _Work:
    """A thread, a process or a pool's item.

    Attributes:
        idle_s: Returns for how long it has been waiting, in total.
        idle_before_s: Its idle time when the run's wait began, or None if it was not beside it.
        left_out_s: For how long it has worked in delays.
    """

    has_ended: Callable[[], bool]
    idle_s: Callable[[], float]
    idle_before_s: float | None
    left_out_s: float = 0.0


class BackgroundWork:
    """The work of one run that quiesce cannot hold. Any thread may use this.

    Its methods take `lag_s`, which is how far the run's clock is behind the real time.

    Attributes:
        delayed_s: By how much the run's calls were delayed in total.
    """

    def __init__(self) -> None:
        self.delayed_s = 0.0
        self._running: dict[Hashable, _Work] = {}
        self._worked_until_s = 0.0  # `delayed_s` after the last delay that favoured some work
        self._may_miss_limit = False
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
        for work in self._running.copy().values():
            if work.idle_before_s is None:
                continue
            work.left_out_s += max(0.0, delay_s - (work.idle_s() - work.idle_before_s))
            if work.left_out_s >= LONG_HOLD_S:
                self._worked_until_s = self.delayed_s

    def note_limit_met(self, delayed_before_s: float, left_s: float) -> None:
        """Note that a time limit, which was set at this `delayed_s`, has ended with time left."""
        has_worked = self._worked_until_s - delayed_before_s >= LONG_HOLD_S
        if has_worked and self.delayed_s - delayed_before_s >= left_s:
            self._may_miss_limit = True

    def is_misleading(self, *, has_read_clock: bool) -> bool:
        """Return whether some work may have seemed faster, or have met a limit, by a delay."""
        return self._may_miss_limit or (has_read_clock and self._worked_until_s > 0)
