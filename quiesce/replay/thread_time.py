"""Decides which of a worker thread's waits count on its clock.

A wait that a call or a rollout's code ends may have been prolonged by quiesce, so the thread then
continues at its run's time. Any other wait, as for a process or a timeout, takes real time.
"""

from __future__ import annotations

import math
from time import monotonic  # the real one: patches leave this package alone
from typing import NamedTuple, Protocol

from quiesce.replay.context import CURRENT, THIS_THREAD
from quiesce.replay.thread_clock import ThreadClock


class SharedTime(Protocol):
    """What a thread needs from its `RunClock`."""

    main: ThreadClock
    untimed_s: float

    @property
    def last_release(self) -> object: ...

    def shown_ns(self) -> int: ...

    def peek_s(self) -> float: ...

    def counted_ns(self, ended_ns: int) -> int: ...

    def note_expired_wait(self, began_s: float, limit_s: float) -> None: ...

    def note_timely_wait(self, began_s: float, limit_s: float) -> None: ...

    def note_outcome_of_work(self, began_ns: int) -> None: ...

    def check_thread_limit(self, due_ns: float) -> None: ...


class WorkEnd(NamedTuple):
    """How far a rollout's code had come when it woke a thread.

    Attributes:
        run: Identifies its run, and keeps nothing of it alive.
        is_service: Whether it is a plain thread without calls, or another thread's event loop.
            Those may work for any rollout, and no hold stops them.
        began_ns: The `began_ns` of its thread.
    """

    run: object
    at_ns: int
    is_service: bool = False
    began_ns: int = 0


ON_EVENT_LOOP = WorkEnd(None, 0)
ON_OTHER_LOOP = WorkEnd(None, 0, is_service=True)


class ThreadTime:
    """Keeps the clock of one thread job in step with its run.

    Attributes:
        is_waiting: Whether the thread is between `begin_wait` and `end_wait`.
        lead_ns: How far its clock was ahead of the run's timers when it began.
        began_ns: The time of the last event that its work depends on. A replay repeats the rest.
    """

    def __init__(
        self, clock: ThreadClock, run: SharedTime, starter: ThreadClock, began_ns: int
    ) -> None:
        self.clock = clock
        self.is_waiting = False
        self._run = run
        self._wait_began_ns = starter.peek_ns()
        self.began_ns = began_ns
        self._release = run.last_release
        self._due_ns = math.inf
        self._run_at_wait_s = 0.0
        self._untimed_at_wait_s = 0.0
        self._reply_span_us: int | None = None
        self._idle: tuple[float, float | None] = 0.0, None  # for how long before, and since when
        clock.resume_in(starter.span_us, starter.epoch_ns)
        clock.resume_at(self._wait_began_ns)
        self.lead_ns = self._wait_began_ns - round(run.peek_s() * 1e9)

    def progress(self) -> WorkEnd:
        """Return this thread's time, for whatever waits for it."""
        at_ns = self._run.counted_ns(self.clock.peek_ns())
        return WorkEnd(self.clock.count, at_ns, began_ns=self.began_ns)

    def follow(self, work: WorkEnd | None) -> None:
        """Note that this thread could not continue before that work had come so far."""
        if work is not None and work.run is self.clock.count:
            self.began_ns = max(self.began_ns, work.began_ns)

    @property
    def is_idle(self) -> bool:
        return self._idle[1] is not None

    def idle_s(self) -> float:
        """Return the real time for which the thread has waited for others, or has been over."""
        before_s, since_s = self._idle
        return before_s + (0.0 if since_s is None else monotonic() - since_s)

    def begin_idling(self) -> None:
        self._idle = self.idle_s(), monotonic()

    def end_idling(self) -> None:
        self._idle = self.idle_s(), None

    def begin_wait(self, limit_s: float = math.inf) -> None:
        self.is_waiting = True
        self.begin_idling()
        self._wait_began_ns = self.clock.peek_ns()
        self._due_ns = self._wait_began_ns + limit_s * 1e9
        self._run_at_wait_s = self._run.peek_s()
        self._untimed_at_wait_s = self._run.untimed_s
        self._release = self._run.last_release

    def check_limit(self) -> None:
        """Have the run check that a replay has not delayed the limit of the current wait."""
        self._run.check_thread_limit(max(self._due_ns, self.clock.peek_ns()))

    def note_timeout(self, limit_s: float) -> None:
        """Note that the last wait has reached its limit, which is in real time."""
        self._run.note_expired_wait(self._run_at_wait_s, limit_s)

    def note_success(self, limit_s: float) -> None:
        """Note that the last wait has ended within its limit, which is in real time."""
        untimed_s = self._run.untimed_s - self._untimed_at_wait_s
        if limit_s > 0 and self._release is not self._run.last_release:
            self._run.note_timely_wait(self._run_at_wait_s, limit_s - untimed_s)

    def end_wait(self, waker: WorkEnd | None) -> None:
        """End a wait. Unless a rollout's code has done that, it has taken real time."""
        self.check_limit()
        self._due_ns = math.inf
        self.is_waiting = False
        self.end_idling()
        if waker is not None and waker.run is self.clock.count:
            self.follow(waker)
            self._run.note_outcome_of_work(waker.began_ns)
            self.resume(waker.at_ns)
            self.end_call()
        elif not self.has_waited_for_work(waker):
            self.resume()
            self.end_call()

    def has_waited_for_work(self, waker: WorkEnd | None) -> bool:
        """Return whether neither a call nor a rollout that may have been held ends this wait."""
        return waker is None or (waker.is_service and self._release is self._run.last_release)

    def resume(self, work_ended_ns: int = 0) -> None:
        at_ns = max(self._wait_began_ns, self._run.shown_ns(), work_ended_ns)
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
            self.began_ns = span_us * 1000


def end_call() -> None:
    """Note that the current thread has the outcome of a call."""
    if THIS_THREAD.job is not None:
        THIS_THREAD.job.time.end_call()


def as_waker() -> WorkEnd | None:
    """Describe the caller, which wakes another thread, or return None if it is no rollout's."""
    job = THIS_THREAD.job
    # A pool's thread completes a job's future after it has left the job.
    work: WorkEnd | None = THIS_THREAD.last_work if job is None else job.time.progress()
    if work is not None:
        is_service = job is not None and job.is_background and not job.subtask.has_called
        return work._replace(is_service=is_service)
    if (run := CURRENT.get()) is None:
        return None
    return ON_EVENT_LOOP if run.loop.is_this_thread() else ON_OTHER_LOOP
