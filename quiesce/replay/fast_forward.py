"""Lets a saved reply take its time on the clock of a run that runs again, without waiting.

The run's time limits then expire where they would have without a crash. Its own I/O is live,
however, so the clock must not jump while another of its tasks or threads may be timing that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial

from quiesce.replay.context import CURRENT
from quiesce.replay.run_clock import Timer
from quiesce.replay.scheduler import Scheduler
from quiesce.replay.work_time import EPSILON_S
from quiesce.storage.journal.journal import Entry

POLL_S = 0.05
# The timers that the current task has set, or that its ancestors had set when they started it.
_OWN_TIMERS = ContextVar("quiesce_own_timers", default=frozenset[object]())


class FastForward:
    """Times the saved replies of one run.

    Args:
        keeps_pace: Whether the replies take their time in reality too.

    Attributes:
        skipped_s: How far the run's clock has jumped.
    """

    def __init__(self, scheduler: Scheduler, *, keeps_pace: bool = False) -> None:
        self._keeps_pace = keeps_pace
        self._clock = scheduler.clock
        self._jobs = scheduler.jobs
        self._began_s = scheduler.journal.beginning.at_us / 1e6
        self._own_timers: dict[int, frozenset[object]] = {}  # of each call's task
        # If the run began as a replay, nothing shows which task has set its time limits.
        limits = (timer for timer in self._clock.timers.values() if timer.is_time_limit)
        self._earlier_limits = frozenset(map(_identity, limits))
        self.skipped_s = 0.0
        self._clock.on_timer = self._note_timer

    def _timers(self) -> frozenset[object]:
        return frozenset(map(_identity, self._clock.timers.values()))

    def _note_timer(self, timer: Timer) -> None:
        _OWN_TIMERS.set(_OWN_TIMERS.get() & self._timers() | {_identity(timer)})

    def begin(self, entry: Entry) -> Callable[[], Awaitable[None]]:
        """Note that the current task makes a saved call. Return a function that awaits its end."""
        self._own_timers[entry.number] = _OWN_TIMERS.get() if CURRENT.get() else self._timers()
        return partial(self._pass_time, entry)

    async def _pass_time(self, entry: Entry) -> None:
        call = self._clock.call(entry.number)
        began_s = entry.times_ms[0] / 1e3
        ended_s = entry.times_ms[-1] / 1e3
        # The reply is neither slower nor later than it was, so no limit expires that did not.
        end_s = min(call.began_s + ended_s - began_s, self._began_s + ended_s)
        call.begin_try()
        while (left_s := end_s - call.at_s) > EPSILON_S:
            if call.is_finished or self._may_jump():
                break
            await asyncio.sleep(min(POLL_S, left_s))
        reached_s = max(each.at_s for each in (call, *self._clock.calls.values()))
        self.skipped_s += max(0.0, end_s - reached_s)
        call.finish(max(0.0, end_s - call.began_s))

    def _may_jump(self) -> bool:
        if self._keeps_pace:
            return False
        around_calls = (self._own_timers.get(number, ()) for number in self._clock.calls)
        timers = self._timers() - self._earlier_limits
        return not (timers.difference(*around_calls) or self._jobs.working_jobs())


def _identity(timer: Timer) -> object:
    """Return what a timer stands for. An `asyncio.Timeout` sets a new one when it is moved."""
    owner = getattr(timer._callback, "__self__", None)  # type: ignore[attr-defined]
    return owner if isinstance(owner, asyncio.Timeout) else timer.number
