"""Tells whether a run without a call in flight may be waiting for another run's batch."""

from __future__ import annotations

from contextlib import ExitStack
from functools import cached_property
from types import FrameType
from typing import Any

from quiesce.participants.local.sharing import thread_frames
from quiesce.replay.patches.plain_threads import waiting_for_signals
from quiesce.replay.scheduler import Scheduler
from quiesce.replay.thread_probe import is_sleep
from quiesce.storage.journal.unrecorded import CONNECTION, PROCESS


def has_own_io(run: Scheduler) -> bool:
    return run.has_noted(CONNECTION) or run.has_noted(PROCESS)


def note_start_of_batch(run: Scheduler) -> None:
    """Begin to measure whether the threads of a run work, or wait at a built-in lock."""
    for job in run.jobs.working_jobs():
        if job.probe is not None:
            job.probe.note_cpu_time()


class IdleRuns(ExitStack):
    """One look at the runs of this process, which lasts for a `with` block."""

    @cached_property
    def _frames(self) -> dict[int, FrameType]:
        return self.enter_context(thread_frames())

    @cached_property
    def _at_signals(self) -> set[Any]:
        return waiting_for_signals()

    def may_wait_for_batch(self, run: Scheduler, sleeps: int) -> bool:
        """Return False only if work, a first sleep or a wait for a permit explains its silence.

        `sleeps` is how many of its sleeps have ended since its last call.
        """
        permit = run.subtasks.last_permit
        if permit is not None and permit() is not None:
            return run.subtasks in self._at_signals
        jobs = run.jobs.working_jobs()
        threads = [(job.probe, frame) for job in jobs if (frame := self._frames.get(job.thread))]
        is_asleep = run.clock.is_sleeping() or any(is_sleep(frame) for _, frame in threads)
        if sleeps + is_asleep >= 2:
            return True
        if jobs:
            return any(probe and probe.may_be_locked(frame) for probe, frame in threads)
        # A run that busy-waits is always ready, and is known as unrepeatable.
        is_ready = run.has_pending_events or (run.has_ready_callbacks and not run.unrepeatable)
        return not (is_asleep or is_ready or has_own_io(run))
