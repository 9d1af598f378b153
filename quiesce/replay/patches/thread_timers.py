"""Extends the time limits of a thread's own event loop, such as that of `asyncio.run`.

That loop keeps the true time. A timer whose task makes calls follows the run's clock instead. If
that clock jumps over it, as by a saved reply, the run is marked.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from contextvars import Context
from typing import Any

from quiesce.replay import subtasks
from quiesce.replay.event_loop import RunAwareMixin
from quiesce.replay.patches.attribution import acting_run, is_in_step
from quiesce.replay.patches.replacing import replace
from quiesce.replay.run_clock import END_OF_SLEEP, SHORT_S, TIME_LIMITS

MIN_EXTENSION_S = 0.05


def install() -> None:
    """Patch the timers of all plain event loops. Safe to repeat."""
    replace((asyncio.BaseEventLoop, "call_at", _call_at))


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

    def __init__(self, run: Any, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._owner = run
        self._setter = run.subtasks.executing()
        self._set_at = subtasks.now()
        self._real_due_s = self.when()
        self._delay_s: float = self.when() - self._loop.time()
        self._began_s = run.clock.peek_s()
        self._shown_ns = run.clock.main.peek_ns()
        self._untimed_before_s = run.clock.untimed_s
        self._delayed_before_s = run.clock.background.delayed_s
        self._max_wait_s = math.inf
        if not run.replayed.is_set():
            # The run's clock then lacks the work since its last event, and jumps at each reply.
            worked_ns = run.jobs.current_clock().peek_ns() - run.clock.shown_ns()
            self._began_s += max(0, worked_ns) / 1e9
            self._max_wait_s = SHORT_S
        self._check_in(self._delay_s)

    def _check_in(self, left_s: float) -> None:
        self._when = self._loop.time() + min(left_s, self._max_wait_s)
        self._scheduled = True
        heapq.heappush(self._loop._scheduled, self)

    @property
    def _surrounds_call(self) -> bool:
        has_called = self._setter.call_ended_at > self._set_at
        return bool(has_called or self._owner.subtasks.is_calling(self._setter))

    def _left_s(self) -> float:
        """Return the time left on the run's clock. Between calls, work in a hold counts too."""
        clock = self._owner.clock
        passed_s: float = clock.peek_s() - self._began_s
        if not self._owner.subtasks.is_calling(self._setter):
            passed_s = max(passed_s, (clock.main.peek_ns() - self._shown_ns) / 1e9)
        return self._delay_s - passed_s

    def _run(self) -> None:
        run = self._owner
        real_left_s = self._real_due_s - self._loop.time()
        left_s = self._left_s()
        follows_run = run.clock.is_live and self._surrounds_call
        if follows_run and left_s > MIN_EXTENSION_S:
            self._check_in(left_s)
        elif real_left_s > 0 and not (follows_run and real_left_s > SHORT_S):
            self._check_in(real_left_s)
        else:
            if getattr(self._callback, "__name__", "") in TIME_LIMITS:
                run.clock.note_expired_wait(self._began_s, self._delay_s)
            if real_left_s > 0:  # It has counted a time that was replayed.
                run.clock.is_uncertain = True
            self._doubt_if_overtaken()
            super()._run()

    def cancel(self) -> None:
        if self._scheduled and not self.cancelled():
            self._doubt_if_overtaken()
            self._owner.clock.background.note_limit_met(self._delayed_before_s, self._left_s())
        super().cancel()

    def _doubt_if_overtaken(self) -> None:
        """Mark the run if its clock has passed this timer in a jump, which the loop cannot see."""
        late_s = max(0.0, self._loop.time() - self.when())  # A blocked loop is late anywhere.
        clock = self._owner.clock
        untimed_s = clock.untimed_s - self._untimed_before_s
        if self._surrounds_call and self._left_s() + late_s - untimed_s < -SHORT_S:
            clock.is_uncertain = True
