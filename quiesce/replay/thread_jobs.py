"""Tracks the functions that a run executes in threads.

A job is identified by the name of its function, not by its position among all jobs. Libraries do
some lookups in a thread only once per process, so one run may have a job that the next run, or its
own replay, does not.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextvars import Context, copy_context
from types import FrameType
from typing import Any, Protocol

from attrs import define, field

from quiesce.participants.local.references import thread_frames
from quiesce.replay.blocking import hold_back
from quiesce.replay.catch_up import CatchUpClock
from quiesce.replay.clock_and_random import Randomness
from quiesce.replay.context import BLOCKED, STARTING_JOB, THIS_THREAD
from quiesce.replay.own_work import Wait
from quiesce.replay.subtasks import Subtask, Subtasks
from quiesce.replay.thread_probe import ThreadProbe
from quiesce.storage.upgrade.moved import recorded_name
from quiesce.util.daemons import without_stop_iteration

MAX_MARK = 99_999  # A journal stores one for each call of a thread that has siblings.
JOB_PREFIX, CHILD_SEPARATOR = "job ", " > "  # a job's name is like "job parent 1 > child 2"


class ThreadCancelled(BaseException):
    """Unwinds a thread whose run is over. An SDK would retry its call after an `Exception`."""


@define(eq=False)
class ThreadJob:
    """One function call that runs in a thread.

    Attributes:
        name: The function's name and a counter, which are the same in a replay.
        number: A hash of the name.
        calls: How many of its calls are in flight.
        children: The jobs that it started.
        thread: The id of its thread, once it has one.
        is_background: Whether it is a plain thread, which may never end. Only its calls count.
        is_executing: Whether a thread is in the function. `done` only says that nothing awaits it.
        is_withdrawn: Whether its run was cancelled while it waited for a thread.
        wait: How its thread waits for another one, if it does.
    """

    name: str
    number: int
    random: Randomness
    subtask: Subtask
    catch_up: CatchUpClock
    done: bool = False
    calls: int = 0
    children: list[ThreadJob] = field(factory=list)
    thread: int = 0
    is_background: bool = False
    is_executing: bool = False
    is_withdrawn: bool = False
    probe: ThreadProbe | None = None
    wait: Wait | None = None

    def note_thread(self) -> None:
        """Note that the current thread executes this job."""
        self.probe = ThreadProbe()
        self.thread = threading.get_ident()

    @property
    def working(self) -> bool:
        """Whether the job is unfinished, and waits neither for a call nor for a job it started."""
        if self.done or self.calls or self.is_background:
            return False
        return not any(job.calls if job.is_background else not job.done for job in self.children)


class JobScheduler(Protocol):
    """What thread jobs need from their run's `Scheduler`."""

    loop: Any
    clock: Any
    catch_up: CatchUpClock
    subtasks: Subtasks

    @property
    def over(self) -> bool:
        """Whether the run has ended."""

    def mark_active(self) -> None:
        """Mark the run as active, so that it checks again whether it is idle."""

    def new_random(self, name: str) -> Randomness:
        """Create the replayable random generators of the named job."""


class ThreadJobs:
    """Tracks the function calls (jobs) that one run executes in worker threads."""

    def __init__(self, run: JobScheduler) -> None:
        self._run = run
        self._loop = run.loop
        self._jobs: dict[int, ThreadJob] = {}
        self._open: dict[int, ThreadJob] = {}  # jobs that are not yet known to be done
        self._threads: dict[ThreadJob, None] = {}  # those that have, or are about to get, a thread
        self._names = Counter[str]()
        self.waits_for_loop: dict[Any, None] = {}  # The collector would track an empty set.
        self._of_steps: dict[Future[Any], None] = {}
        self._in_transit: dict[object, None] = {}  # the callbacks of threads that have yet to run

    @contextlib.contextmanager
    def sending(self, send: Callable[..., Any]) -> Iterator[None]:
        """Count the run as working until the callback that this block sends to the loop has run."""
        token = object()
        self._in_transit[token] = None
        yield
        send(self._arrive, token, context=Context())

    def _arrive(self, token: object) -> None:
        del self._in_transit[token]
        self._run.mark_active()

    def mark_of(self, job: ThreadJob) -> int:
        """Return what tells a job's calls from equal ones of its siblings, or 0 if it has none."""
        return job.number % MAX_MARK + 1 if self.has_others(job) else 0

    def has_others(self, job: ThreadJob | None) -> bool:
        """Return whether the run has threads besides this one."""
        return any(other is not job for other in self._running())

    @property
    def has_threads(self) -> bool:
        return self.has_others(None)

    def _running(self) -> list[ThreadJob]:
        for job in list(self._threads):
            if job.done:
                self._threads.pop(job, None)
        return list(self._threads)

    @property
    def are_at_rest(self) -> bool:
        return not (self._in_transit or (self._threads and self.unrested()))

    def is_waiting(self, subtask: Subtask) -> bool:
        """Return whether this is a job whose thread waits for another one."""
        jobs = [job for job in self._running() if job.subtask is subtask]
        with thread_frames() as frames:
            return any(job.probe is not None and _is_locked(job, frames) for job in jobs)

    def note_wait_for_loop(self, future: Any) -> None:
        """Note that a thread needs the event loop until this future is done."""
        self.waits_for_loop[future] = None
        future.add_done_callback(self.waits_for_loop.pop)

    def working_jobs(self) -> list[ThreadJob]:
        """Return the jobs that are working, as opposed to done or waiting."""
        for job in list(self._open.values()):
            if job.done:
                self._open.pop(job.number, None)
        return [job for job in list(self._open.values()) if job.working]

    def unrested(self) -> list[ThreadJob]:
        """Return the jobs whose threads work, or wait with a time limit of their own."""
        return [job for job in self._running() if job.wait != "untimed"]

    @property
    def may_wake_unseen(self) -> bool:
        """Whether a thread waits for something other than a call, whose end would be an event."""
        return any(not job.calls for job in list(self._threads))

    def are_at_work(self, frames: Mapping[int, FrameType]) -> bool:
        """Return whether a thread neither polls nor waits, given each thread's innermost frame."""
        return any(
            job.probe.state(frames[job.thread]) in ("working", "sleeping")
            for job in self.unrested()
            if job.wait is None and job.probe is not None and job.thread in frames
        )

    @property
    def are_busy(self) -> bool:
        """Whether another thread waits neither for a lock nor for a thread of its pool."""
        jobs = [job for job in self.unrested() if job is not THIS_THREAD.job]
        if self._in_transit or not jobs:
            return bool(self._in_transit)
        with thread_frames() as frames:
            return not all(_is_locked(job, frames) for job in jobs)

    @property
    def are_executing(self) -> bool:
        """Whether a thread is in one of the run's functions, even if nothing awaits it."""
        return bool(self._of_steps) or any(job.is_executing for job in list(self._jobs.values()))

    def add_work_of_step(self, work: Future[Any]) -> None:
        """Count what a step has submitted to a thread pool as executing, until it is done."""
        self._of_steps[work] = None
        work.add_done_callback(self._of_steps.pop)

    def withdraw_queued(self) -> None:
        """Keep the jobs that still wait for a thread from starting beside the next run."""
        for job in list(self._jobs.values()):
            job.is_withdrawn = not job.thread

    def locked(self, frames: Mapping[int, FrameType]) -> list[bool]:
        """Return for each working job whether it polls, or waits for a lock or a pool's thread."""
        return [_is_locked(job, frames) for job in self.working_jobs()]

    def current(self) -> ThreadJob | None:
        """Return this run's job that the current thread is executing, if any."""
        job = THIS_THREAD.job
        return job if isinstance(job, ThreadJob) and self._jobs.get(job.number) is job else None

    def start(
        self, submit: Callable[[Any], Any], work: Callable[[], Any], *, is_inline: bool
    ) -> Any:
        """Run `work` in a worker thread for `run_in_executor`, and return its result's future.

        `submit` passes a function to the real executor, and returns a future.
        """
        job = self._new(_function_name(work))
        job.subtask.is_inline = is_inline
        in_run_context = functools.partial(
            without_stop_iteration, copy_context().run, run_as_job, job, work
        )
        result = Context().run(submit, in_run_context)
        job.done = result.done()  # Its caller may then go on before the callback has run.
        result.add_done_callback(functools.partial(self._end, job), context=Context())
        return result

    def _end(self, job: ThreadJob, result: asyncio.Future[Any] | None = None) -> None:
        if result is not None and result.cancelled():
            job.subtask.is_inline = False
        job.done = True
        self._run.clock.count_work()
        self._run.mark_active()

    def adopt(self, work: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `work` as a job, for a thread that other code starts and waits for."""
        parent = self.current()
        if parent is None and not self._loop.is_this_thread():
            return work  # the origin of this thread is unknown
        job = self._new(_function_name(work), parent)

        def adopted(*args: Any, **kwargs: Any) -> Any:
            """Run the work as this job, and then mark it as done."""
            try:
                return run_as_job(job, work, *args, **kwargs)
            finally:
                self.finish(job)

        return adopted

    def finish(self, job: ThreadJob) -> None:
        """Have a job marked as done, after the callbacks that its thread has sent."""
        with contextlib.suppress(RuntimeError):  # the loop is closed
            Context().run(self._loop.call_soon_threadsafe, self._end, job)

    def new_background(self, work: Any, parent: ThreadJob | None) -> ThreadJob:
        """Create the job under whose name the calls of a plain thread are recorded."""
        is_ours = parent is not None and self._jobs.get(parent.number) is parent
        job = self._new(f"thread {_function_name(work)}", parent if is_ours else None)
        job.is_background = True
        job.subtask.kind = "thread"
        self._open.pop(job.number, None)
        return job

    def _new(self, function: str, parent: ThreadJob | None = None) -> ThreadJob:
        """Create and register a job for this function, under a name that a replay reproduces."""
        where = f"{parent.name}{CHILD_SEPARATOR}{function}" if parent else f"{JOB_PREFIX}{function}"
        self._names[where] += 1
        name = f"{where} {self._names[where]}"
        number = _job_number(name)
        subtask = Subtask("job", self._run.subtasks.executing())
        job = ThreadJob(name, number, self._run.new_random(name), subtask, self._run.catch_up)
        self._threads[job] = None
        self._jobs[number] = self._open[number] = job
        if parent is not None:
            parent.children.append(job)
        return job


def _is_locked(job: ThreadJob, frames: Mapping[int, FrameType]) -> bool:
    if job.probe is None or job.thread not in frames:
        return True
    return job.probe.state(frames[job.thread]) in ("locked", "polling")


def _job_number(name: str) -> int:
    """Return a job's number, which is a stable hash of its name."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:6])


def run_as_job(job: ThreadJob, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call `work` with `job` set as this thread's current job."""
    before, THIS_THREAD.job = THIS_THREAD.job, job
    job.note_thread()
    token = STARTING_JOB.set(job)
    was_executing = job.is_executing
    job.is_executing = True
    try:
        if job.is_withdrawn:
            raise ThreadCancelled
        if (context := _context_of(work)) is not None:
            context.run(STARTING_JOB.set, job)
        return work(*args, **kwargs)
    finally:
        job.is_executing = was_executing
        if not was_executing:
            job.subtask.has_ended = True
        STARTING_JOB.reset(token)
        THIS_THREAD.job = before


def _context_of(work: Any) -> Context | None:
    """Return the context that `work` enters, if it is a partial of `Context.run`."""
    owner = getattr(work.func, "__self__", None) if isinstance(work, functools.partial) else None
    return owner if isinstance(owner, Context) else None


def _function_name(work: Any) -> str:
    """Return the function's name, unwrapping partials and the `Context.run` of `to_thread`."""
    while isinstance(work, functools.partial):
        in_context = _context_of(work) is not None
        work = work.args[0] if in_context and work.args else work.func
    return recorded_name(work)


def run_now(handle: asyncio.Handle) -> None:
    """Run the handle's callback immediately, unless it was cancelled or has to wait."""
    if not (handle.cancelled() or (BLOCKED and hold_back(handle))):
        handle._run()  # uses the handle's context, and reports errors to the loop's handler
