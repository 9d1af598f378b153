"""Extends the time limits of a thread's own event loop, such as that of `asyncio.run`.

That loop keeps the true time. A timer whose task makes calls follows the run's clock instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import math
from concurrent.futures import Future
from contextvars import Context
from typing import Any

from quiesce.replay import subtasks
from quiesce.replay.event_loop import RunAwareMixin
from quiesce.replay.patches.attribution import acting_run, is_in_step
from quiesce.replay.patches.replacing import replace
from quiesce.replay.run_clock import END_OF_SLEEP, SHORT_S, TIME_LIMITS

MIN_EXTENSION_S = 0.05
MAX_EXPIRING_S = 1.0  # The thread may be blocked until it gets the outcome that waits for this.


def install() -> None:
    """Patch the timers of all plain event loops. Safe to repeat."""
    replace((asyncio.BaseEventLoop, "call_at", _call_at))


async def expire_until(run: Any, at_s: float) -> None:
    """Fire the timers of a run's threads that its clock is about to jump over."""
    for timer in list(run.thread_timers):
        if timer.is_due_at(at_s):
            with contextlib.suppress(RuntimeError, TimeoutError):  # Its loop may have closed.
                expired = Future[None]()
                timer._loop.call_soon_threadsafe(timer.expire, expired)
                await asyncio.wait_for(asyncio.shield(asyncio.wrap_future(expired)), MAX_EXPIRING_S)


def _call_at(real: Any) -> Any:
    def call_at(
        self: Any, when: float, callback: Any, *args: Any, context: Context | None = None
    ) -> Any:
        is_watched = not isinstance(self, RunAwareMixin) and callback is not END_OF_SLEEP
        if is_watched and not is_in_step() and (run := acting_run()) is not None:
            self._check_closed()
            return _ThreadTimer(run, when, callback, args, self, context)
        return real(self, when, callback, *args, context=context)

    return call_at


class _ThreadTimer(asyncio.TimerHandle):
    """A timer that schedules itself. Its arguments after `run` are those of a `TimerHandle`."""

    _loop: Any
    _callback: Any
    __hash__ = object.__hash__  # Its time changes.
    __eq__ = object.__eq__

    def __init__(self, run: Any, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._owner = run
        self._setter = run.subtasks.executing()
        self._set_at = subtasks.now()
        self._real_due_s = self.when()
        self._delay_s: float = self.when() - self._loop.time()
        self._began_s = run.clock.peek_s()
        self.is_time_limit = getattr(self._callback, "__name__", "") in TIME_LIMITS
        run.thread_timers[self] = None
        self._check_in(self._delay_s)

    def _check_in(self, left_s: float) -> None:
        # The run's clock jumps at each saved reply.
        max_wait_s = SHORT_S if self._owner.catch_up.left_s else math.inf
        self._when = self._loop.time() + min(left_s, max_wait_s)
        self._scheduled = True
        heapq.heappush(self._loop._scheduled, self)

    @property
    def _surrounds_call(self) -> bool:
        has_called = self._setter.call_ended_at > self._set_at
        return bool(has_called or self._owner.subtasks.is_calling(self._setter))

    def _run(self) -> None:
        left_s = self._real_due_s - self._loop.time()
        if self._surrounds_call and not self._owner.over:
            left_s = self._delay_s - (self._owner.clock.peek_s() - self._began_s)
        if left_s > 0:
            self._check_in(max(left_s, MIN_EXTENSION_S))
        else:
            self._owner.thread_timers.pop(self, None)
            super()._run()

    def is_due_at(self, at_s: float) -> bool:
        return bool(self._began_s + self._delay_s < at_s) and self._surrounds_call

    def expire(self, expired: Future[None]) -> None:
        if self in self._owner.thread_timers:
            super()._run()
            self.cancel()
        expired.set_result(None)

    def cancel(self) -> None:
        self._owner.thread_timers.pop(self, None)
        super().cancel()
