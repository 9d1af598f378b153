"""Decides which of a worker thread's waits count on its clock (H39).

A wait that a call or a rollout's code ends may have been prolonged by quiesce, so the thread then
continues at its run's time. Any other wait, as for a process or a timeout, takes real time.
"""

from __future__ import annotations

from typing import Protocol

from quiesce.participants.replay.context import CURRENT, THIS_THREAD
from quiesce.participants.replay.thread_clock import ThreadClock


class SharedTime(Protocol):
    """What a thread needs from its `RunClock`."""

    main: ThreadClock

    @property
    def last_release(self) -> object: ...

    def shown_ns(self) -> int: ...

    def count_work(self, ended_ns: int) -> None: ...


class ThreadTime:
    """Keeps the clock of one thread job in step with its run.

    Attributes:
        is_waiting: Whether the thread is between `begin_wait` and `end_wait`.
    """

    def __init__(self, clock: ThreadClock, run: SharedTime, starter: ThreadClock) -> None:
        self.clock = clock
        self.is_waiting = False
        self._run = run
        self._wait_began_ns = starter.peek_ns()
        self._release = run.last_release
        self._reply_span_us: int | None = None
        clock.resume_in(starter.span_us, starter.epoch_ns)
        clock.resume_at(self._wait_began_ns)

    def begin(self) -> None:
        """End the job's wait for a thread of its pool."""
        THIS_THREAD.has_run_job = True
        self.resume()

    def count_work(self) -> None:
        """Pass this thread's time on to whatever waits for it."""
        self._run.count_work(self.clock.peek_ns())

    def begin_wait(self) -> None:
        self.is_waiting = True
        self._wait_began_ns = self.clock.peek_ns()
        self._release = self._run.last_release

    def end_wait(self, *, by_rollout: bool) -> None:
        self.is_waiting = False
        if by_rollout:
            self.resume()
            self.end_call()

    def resume(self) -> None:
        at_ns = max(self._wait_began_ns, self._run.shown_ns())
        # Only a saved reply makes a wait longer than it really was.
        if at_ns < self.clock.peek_ns() or self._release is not self._run.last_release:
            self.clock.resume_at(at_ns)

    def note_reply(self) -> None:
        """Note that the event which is being delivered ends a call of this thread."""
        self._reply_span_us = self._run.main.span_us

    def end_call(self) -> None:
        """Continue from that event. The thread calls this itself, so it is measuring nothing."""
        if (span_us := self._reply_span_us) is not None:
            self._reply_span_us = None
            self._wait_began_ns = 0
            self.clock.resume_in(span_us, self._run.main.epoch_ns)


def end_call() -> None:
    """Note that the current thread has the outcome of a call."""
    if THIS_THREAD.job is not None:
        THIS_THREAD.job.time.end_call()


def note_wake_up() -> bool:
    """Note that the caller wakes another thread, and return whether it is a rollout's code."""
    job = THIS_THREAD.job
    if job is not None:
        job.time.count_work()
    # A pool's thread completes a job's future after it has left the job.
    return job is not None or THIS_THREAD.has_run_job or CURRENT.get() is not None
