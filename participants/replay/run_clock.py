"""The pausable clock of one run, and the timers that its agent loop has set."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from contextvars import Context
from typing import Any, Protocol

from quiesce.participants.replay.thread_jobs import run_now
from quiesce.participants.rollouts.journal import TIMER, Beginning, Event


class TimerScheduler(Protocol):
    """What a timer needs from its run's `Scheduler`."""

    loop: Any
    clock: RunClock

    def time(self) -> float:
        """Return the run's own monotonic time, in seconds."""

    def enqueue(
        self, kind: str, number: int, deliver: Callable[[], None], is_obsolete: Callable[[], bool]
    ) -> None:
        """Queue an event. `deliver` delivers it, unless `is_obsolete` returns True by then."""


class Timer(asyncio.TimerHandle):
    """The handle that `call_at` returns to an agent loop's code.

    While the run's clock is running, a real timer signals when this one is due. The callback runs
    only when the scheduler delivers that event.
    """

    def __init__(
        self,
        scheduler: TimerScheduler,
        when_s: float,
        callback: Callable[..., Any],
        args: tuple[Any, ...],
        *,
        context: Context | None,
    ) -> None:
        super().__init__(when_s, callback, args, scheduler.loop, context)
        self._scheduler, self._left_s = scheduler, when_s - scheduler.time()
        self._real: asyncio.TimerHandle | None = None
        self._due = False
        self.number = scheduler.clock.add(self)

    def cancel(self) -> None:
        self._scheduler.clock.timers.pop(self.number, None)
        self.stop()
        super().cancel()

    def recompute_time_left(self) -> None:
        """Recompute the time left, after a replay advanced the run's clock but not real time."""
        self._left_s = self.when() - self._scheduler.time()

    def stop(self) -> None:
        """Pause the timer, remembering the time left."""
        if self._real is not None:
            self._left_s = self._real.when() - self._scheduler.loop.real_time()
            self._real.cancel()
            self._real = None

    def resume(self) -> None:
        """Resume the timer with the time left, unless it is already due."""
        if not self._due:
            loop = self._scheduler.loop
            self._real = loop.real_call_at(loop.real_time() + self._left_s, self._on_due)

    def _on_due(self) -> None:
        """Queue the timer's callback with the scheduler, now that its time has elapsed."""
        self._real, self._due = None, True
        self._scheduler.enqueue(TIMER, self.number, self.fire, self.cancelled)

    def fire(self) -> None:
        """Run the callback now."""
        self._scheduler.clock.timers.pop(self.number, None)
        run_now(self)


class RunClock:
    """A run's monotonic and wall clocks, which stop during a replay and during a pause (H6)."""

    def __init__(self, loop: Any, begin: Beginning) -> None:
        self.timers: dict[int, Timer] = {}
        self._numbers = itertools.count(1)
        self._loop, self._at_us = loop, begin.at_us
        self._wall_offset_us = begin.wall_us - begin.at_us
        self._started_us: int | None = None  # real time of the last start; None while stopped

    def elapsed_us(self) -> int:
        """Return the run's monotonic time, which excludes the time for which it was stopped."""
        if self._started_us is None:
            return self._at_us
        return self._at_us + self._now_us() - self._started_us

    def now(self) -> tuple[int, int]:
        """Return the monotonic time and the wall-clock time, in microseconds."""
        return self._with_wall_time(self.elapsed_us())

    def stamp(self, _: Timer | None, after_us: int) -> tuple[int, int]:
        """Return the monotonic and wall-clock times for an event that is being delivered now.

        The monotonic time is at least `after_us`. The first argument is the timer, if the event is
        a timer's.
        """
        return self._with_wall_time(max(self.elapsed_us(), after_us))

    def _with_wall_time(self, at_us: int) -> tuple[int, int]:
        """Return this monotonic time together with the matching wall-clock time."""
        return at_us, at_us + self._wall_offset_us

    def set_to(self, event: Event) -> None:
        """Set the stopped clock to the time at which a saved event was delivered."""
        self._at_us = event.at_us
        self._wall_offset_us = event.wall_us - event.at_us

    def stop(self) -> bool:
        """Stop the clock and its timers, and return whether it was running."""
        if self._started_us is None:
            return False
        self._at_us, self._started_us = self.elapsed_us(), None
        for timer in self.timers.values():
            timer.stop()
        return True

    def start(self) -> None:
        """Start the clock, and resume each timer with the time that it had left. Safe to repeat."""
        if self._started_us is None:
            self._started_us = self._now_us()
            for timer in list(self.timers.values()):
                timer.resume()

    def add(self, timer: Timer) -> int:
        """Register a timer and return its number, which is the same in a replay."""
        number = next(self._numbers)
        self.timers[number] = timer
        if self._started_us is not None:
            timer.resume()
        return number

    def _now_us(self) -> int:
        """Return the real monotonic time, in microseconds."""
        return int(self._loop.real_time() * 1e6)
