"""The clock of one run as it goes, and the timers that its loop has set."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from contextvars import Context
from typing import TYPE_CHECKING, Any

from quiesce.participants.replay.journal import TIMER, Beginning, Event
from quiesce.participants.replay.thread_jobs import run_now

if TYPE_CHECKING:
    from quiesce.participants.replay.scheduler import Scheduler


class Timer(asyncio.TimerHandle):
    """What `call_at` gives to a loop's code. A timer of the event loop says when it is due, unless
    it stands still; it rings when the run hears it."""

    def __init__(
        self,
        scheduler: Scheduler,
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

    def catch_up(self) -> None:
        """A replay has moved the run's clock, and no real time has passed."""
        self._left_s = self.when() - self._scheduler.time()

    def stop(self) -> None:
        if self._real is not None:
            self._left_s = self._real.when() - self._scheduler.loop.real_time()
            self._real.cancel()
            self._real = None

    def go_on(self) -> None:
        if not self._due:
            loop = self._scheduler.loop
            self._real = loop.real_call_at(loop.real_time() + self._left_s, self._is_due)

    def _is_due(self) -> None:
        self._real, self._due = None, True
        self._scheduler.arrive(TIMER, self.number, self.ring, self.cancelled)

    def ring(self) -> None:
        self._scheduler.clock.timers.pop(self.number, None)
        run_now(self)


class RunClock:
    """Stands still during a replay, and while the run is parked (H6), and so does its calendar."""

    def __init__(self, loop: Any, begin: Beginning) -> None:
        self.timers: dict[int, Timer] = {}
        self._numbers = itertools.count(1)
        self._loop, self._at_us = loop, begin.at_us
        self._calendar_ahead_us = begin.wall_us - begin.at_us
        self._went_on_us: int | None = None  # None: it stands still

    def elapsed_us(self) -> int:
        if self._went_on_us is None:
            return self._at_us
        return self._at_us + self._now_us() - self._went_on_us

    def now(self) -> tuple[int, int]:
        """And its calendar."""
        return self._with_calendar(self.elapsed_us())

    def stamp(self, _: Timer | None, after_us: int) -> tuple[int, int]:
        """When the run hears what comes now, if it is a timer, that one: on its own clock, not
        before after_us, and on its calendar."""
        return self._with_calendar(max(self.elapsed_us(), after_us))

    def _with_calendar(self, at_us: int) -> tuple[int, int]:
        return at_us, at_us + self._calendar_ahead_us

    def put(self, event: Event) -> None:
        """While it stands still: it stands where this was heard."""
        self._at_us = event.at_us
        self._calendar_ahead_us = event.wall_us - event.at_us

    def stop(self) -> bool:
        """Did it go until now?"""
        if self._went_on_us is None:
            return False
        self._at_us, self._went_on_us = self.elapsed_us(), None
        for timer in self.timers.values():
            timer.stop()
        return True

    def start(self) -> None:
        """Each timer goes on with the time that it had left. Safe to repeat."""
        if self._went_on_us is None:
            self._went_on_us = self._now_us()
            for timer in list(self.timers.values()):
                timer.go_on()

    def add(self, timer: Timer) -> int:
        """Its number: the same in each life."""
        number = next(self._numbers)
        self.timers[number] = timer
        if self._went_on_us is not None:
            timer.go_on()
        return number

    def _now_us(self) -> int:
        return int(self._loop.real_time() * 1e6)
