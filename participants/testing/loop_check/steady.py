"""An event loop that makes runs of an agent loop comparable.

Every run starts at the same time with the same random seed, and its clock advances in the same
steps.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from quiesce.participants.replay.event_loop import ParkingMixin
from quiesce.participants.replay.journal import JOB_EVENT, Beginning
from quiesce.participants.replay.run_clock import RunClock, Timer
from quiesce.participants.replay.scheduler import PendingEvent, Scheduler
from quiesce.participants.replay.thread_jobs import ThreadJob

BEGINNING = Beginning(seed="5eed" * 16, at_us=1_000_000, wall_us=1_700_000_000_000_000)
STEP_US = 1000  # how far the clock advances with each event, unless a timer needs more
# How long to wait for a silent thread, which may itself be waiting for another event.
PATIENCE_S = 0.5


class SteadyClock(RunClock):
    """A clock that advances by fixed steps, or to the deadline of a timer that fires.

    Timers still wait for their delay in real time.
    """

    def elapsed_us(self) -> int:
        """Return the run's stored time, which ignores the passing of real time."""
        return self._at_us

    def stamp(self, timer: Timer | None, after_us: int) -> tuple[int, int]:
        """Return the next event's monotonic and wall times: a step later, or the timer's."""
        at_us = after_us + STEP_US
        if timer is not None:
            at_us = max(at_us, int(timer.when() * 1e6))
        return at_us, BEGINNING.wall_us + at_us


class SteadyMixin(ParkingMixin):
    """Delivers the events of a run's threads in a fixed order, before all other events.

    Otherwise their order would depend on which thread is faster, and differ between runs.
    """

    _turn: ThreadJob | None = None
    _patient_until_s = 0.0

    def next_to_hear(
        self, arrived: Sequence[PendingEvent], scheduler: Scheduler
    ) -> PendingEvent | None:
        """Choose the event to deliver, or return None to wait briefly for a working thread."""
        at_work = sorted(scheduler.jobs.at_work(), key=lambda job: job.name)
        if not at_work:
            return arrived[0]
        said = {arrival.key: arrival for arrival in reversed(arrived)}
        job, now_s = at_work[0], self.real_time()
        if (JOB_EVENT, job.number) in said:
            self._turn = None
            return said[JOB_EVENT, job.number]
        if self._turn is not job:
            self._turn, self._patient_until_s = job, now_s + PATIENCE_S
            self.real_call_at(self._patient_until_s, scheduler.stir)
        return arrived[0] if now_s >= self._patient_until_s else None

    def beginning(self) -> Beginning:
        """Return the fixed seed and clock values with which every run starts."""
        return BEGINNING

    def run_clock(self, begin: Beginning) -> RunClock:
        """Create a clock for a run that advances in fixed steps."""
        return SteadyClock(self, begin)


class SteadyLoop(SteadyMixin, asyncio.SelectorEventLoop):
    pass
