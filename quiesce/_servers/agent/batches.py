"""Tells whether a run without a call in flight may be waiting for another run's batch (W77)."""

from __future__ import annotations

import sys

from quiesce._replay.patches.plain_threads import waiting_for_signals
from quiesce._replay.scheduler import Scheduler
from quiesce._replay.thread_jobs import ThreadJob
from quiesce._replay.thread_probe import is_sleep
from quiesce.storage.journal.unrecorded import CONNECTION, PROCESS


class IdleRuns:
    """One look at the runs of this process. A thread at a built-in lock shows only at a second."""

    def __init__(self) -> None:
        self._frames = sys._current_frames()
        self._at_signals = waiting_for_signals()

    def may_wait_for_batch(self, run: Scheduler, idle_since: int) -> bool:
        """Return False only if work, a first sleep or a wait for a permit explains its silence."""
        reference = run.subtasks.last_permit
        permit = None if reference is None else reference()
        if permit is not None and not permit.done():
            return run.subtasks in self._at_signals
        has_slept = run.subtasks.timer_at > idle_since
        if jobs := run.jobs.working_jobs():
            return any(self._waits(job, has_slept=has_slept) for job in jobs)
        is_at_work = run.clock.is_sleeping() or run.has_noted(CONNECTION) or run.has_noted(PROCESS)
        return has_slept or not is_at_work

    def _waits(self, job: ThreadJob, *, has_slept: bool) -> bool:
        frame = self._frames.get(job.thread)
        if frame is None or job.probe is None:  # It waits for a pool's thread, or for a future.
            return has_slept
        return has_slept or (not is_sleep(frame) and job.probe.state(frame) == "locked")
