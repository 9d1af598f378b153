"""Tracks the functions that a run executes in threads, whose callbacks and results are events.

A job is identified by the name of its function, not by its position among all jobs. Libraries do
some lookups in a thread only once per process, so one run may have a job that the next run, or its
own replay, does not.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import pickle
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextvars import Context, copy_context
from types import FrameType
from typing import Any, Protocol

from attrs import define, field

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.local.sharing import thread_frames
from quiesce.replay.blocking import hold_back
from quiesce.replay.catch_up import CatchUpClock
from quiesce.replay.clock_and_random import Randomness
from quiesce.replay.context import BLOCKED, JOB, STARTING_JOB, SUBTASK, THIS_THREAD
from quiesce.replay.own_work import Wait
from quiesce.replay.subtasks import Subtask, Subtasks
from quiesce.replay.thread_probe import ThreadProbe
from quiesce.storage.journal.journal import JOB_EVENT, Journal
from quiesce.storage.journal.saved_calls import FUTURE
from quiesce.storage.upgrade.moved import recorded_name
from quiesce.util.daemons import without_stop_iteration
from quiesce.util.reply import Reply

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
        future: For work that the run only waits for, its future.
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
    future: asyncio.Future[Any] | None = None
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
    journal: Journal
    transport: Any
    clock: Any
    catch_up: CatchUpClock
    subtasks: Subtasks

    @property
    def over(self) -> bool:
        """Whether the run has ended."""

    def mark_active(self) -> None:
        """Mark the run as active, so that it checks again whether it is idle."""

    def mark_unreplayable(self, what: str) -> None:
        """Note that the run did `what`, which cannot be replayed."""

    def new_random(self, name: str) -> Randomness:
        """Create the replayable random generators of the named job."""

    def enqueue(
        self,
        kind: str,
        number: int,
        deliver: Callable[[], None],
        is_obsolete: Callable[[], bool],
    ) -> None:
        """Queue an event. `deliver` delivers it, unless `is_obsolete` returns True by then."""


class ThreadJobs:
    """Tracks the function calls (jobs) that one run executes in worker threads."""

    def __init__(self, run: JobScheduler) -> None:
        self._run, self._loop = run, run.loop
        # Maps the number of each job of the saved run to the name of the job that started it.
        self._saved = {
            _job_number(name): name.rpartition(CHILD_SEPARATOR)[0]
            for name in run.journal.reads
            if name.startswith(JOB_PREFIX)
        }
        self._jobs: dict[int, ThreadJob] = {}
        self._open: dict[int, ThreadJob] = {}  # jobs that are not yet known to be done
        self._threads: dict[ThreadJob, None] = {}  # those that have, or are about to get, a thread
        self._names = Counter[str]()
        self.waits_for_loop: dict[Any, None] = {}  # The collector would track an empty set.
        self._of_steps: dict[Future[Any], None] = {}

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
        for job in list(self._threads):
            if job.done or job.subtask.has_ended:
                del self._threads[job]
        return [job for job in list(self._threads) if job.wait != "untimed" and not job.future]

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
        """Whether a job is working, and waits neither for a lock nor for a thread of its pool."""
        if not self.working_jobs():
            return False
        with thread_frames() as frames:
            return not all(self.locked(frames))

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
        working = self.working_jobs()
        if working and all(job.future for job in list(self._open.values())):
            # None of the run's own threads can be behind these futures.
            return [job.future is None or job.future.done() for job in working]
        return [
            job.probe is None
            or job.thread not in frames
            or job.probe.state(frames[job.thread]) in ("locked", "polling")
            for job in working
        ]

    def new(self) -> list[ThreadJob]:
        """Return the jobs that the saved run did not have."""
        return [job for job in list(self._jobs.values()) if job.number not in self._saved]

    def may_still_send(self, number: int) -> bool:
        """Return whether the thread job with this number may still produce an event.

        It may if it is running, or if a running job may yet start it.
        """
        job = self._jobs.get(number)
        if job is None:
            parent = self._saved.get(number, "")
            return bool(parent) and self.may_still_send(_job_number(parent))
        return not job.done

    def is_missing(self, number: int) -> bool:
        """Return whether the saved run had this job, but this run continues without it."""
        unknown = number in self._saved and number not in self._jobs
        return unknown and not self.may_still_send(number)

    def current(self) -> ThreadJob | None:
        """Return this run's job that the current thread is executing, if any."""
        job = THIS_THREAD.job
        return job if isinstance(job, ThreadJob) and self._jobs.get(job.number) is job else None

    def at_builtin_locks(self, frames: Mapping[int, FrameType]) -> Iterator[ThreadJob]:
        """Yield the jobs that are in a wait whose end no patch sees."""
        for job in list(self._open.values()):
            frame = frames.get(job.thread)
            is_unseen = job.is_executing and job.wait is None
            if is_unseen and frame and job.probe and job.probe.state(frame) == "locked":
                yield job

    def start(self, submit: Callable[[Any], Any], work: Callable[[], Any]) -> Any:
        """Run `work` in a worker thread for `run_in_executor`, and return its result's future.

        `submit` passes a function to the real executor, and returns a future.
        """
        job = self._new(_function_name(work))
        in_run_context = functools.partial(
            without_stop_iteration, copy_context().run, run_as_job, job, work
        )
        return self._result_of(job, Context().run(submit, in_run_context))

    def follow(self, work: Future[Any], wrap: Callable[[Any], Any], subtask: Subtask | None) -> Any:
        """Return the run's own future for one that belongs to no run, such as a process pool's.

        `wrap` makes an asyncio future of it. `subtask` is the work behind it, if that is the run's.
        """
        job = self._new(FUTURE)
        job.subtask = subtask or job.subtask
        job.future = Context().run(wrap, work)
        return self._result_of(job, job.future)

    def _check_outcome(self, future: asyncio.Future[Any]) -> None:
        """Record or compare an outcome's digest, as other processes do not replay randomness."""
        if self._run.over or future.cancelled():
            return
        try:
            digest = hashlib.sha256(pickle.dumps(future.exception() or future.result())).hexdigest()
        except Exception:  # noqa: BLE001  # pickling runs user code
            self._run.mark_unreplayable("awaits a concurrent future whose result cannot be pickled")
            return
        with contextlib.suppress(Refused):  # The mismatch has ended the run.
            self._run.transport.step_now(FUTURE, digest, lambda: Reply(200, (), b"null"))

    def _result_of(self, job: ThreadJob, inner: Any) -> Any:
        """Return a future that receives the outcome of `inner` as an event of the run."""
        outer = self._loop.new_job_future(job.number, job.subtask)
        inner.add_done_callback(
            lambda _: self._enqueue_result(job, inner, outer), context=Context()
        )

        def pass_on_cancellation(_: object) -> None:
            if outer.cancelled():
                job.subtask.is_cut_off = True
                inner.cancel()

        outer.add_done_callback(pass_on_cancellation)
        return outer

    def adopt(self, work: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `work` as a job, for a thread that other code starts and waits for."""
        parent = self.current()
        if parent is None and not self._loop.is_this_thread():
            return work  # the origin of this thread is unknown
        job = self._new(_function_name(work), parent)

        def adopted(*args: Any, **kwargs: Any) -> Any:
            """Run the work as this job, then mark it done and notify the run's scheduler."""
            try:
                return run_as_job(job, work, *args, **kwargs)
            finally:
                self.finish(job)

        adopted.quiesce_subtask = job.subtask  # type: ignore[attr-defined]
        return adopted

    def finish(self, job: ThreadJob) -> None:
        """Mark a job as done from its own thread, and notify the run's scheduler."""
        job.done = True
        with contextlib.suppress(RuntimeError):  # the loop is closed
            Context().run(self._loop.call_soon_threadsafe, self._run.clock.count_work)
            Context().run(self._loop.call_soon_threadsafe, self._run.mark_active)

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
        self._run.subtasks.may_wait_unseen = True
        job = ThreadJob(name, number, self._run.new_random(name), subtask, self._run.catch_up)
        self._threads[job] = None
        self._jobs[number] = self._open[number] = job
        if parent is not None:
            parent.children.append(job)
        return job

    def _enqueue_result(self, job: ThreadJob, inner: Any, outer: Any) -> None:
        """Queue an event that copies the result of the executor's future `inner` to `outer`."""

        def deliver() -> None:
            """Mark the job done, and copy its result, error or cancellation to `outer`."""
            job.done = True
            if job.future is not None:
                self._check_outcome(job.future)
                job.future = None
            if outer.done():
                return
            if inner.cancelled():
                outer.cancel()
            elif (error := inner.exception()) is not None:
                outer.set_exception(error)
            else:
                outer.set_result(inner.result())

        job.done = outer.done()
        if job.done:
            self._run.mark_active()
        else:
            self._run.clock.count_work()  # A time limit that this work has exceeded comes first.
            self._run.enqueue(JOB_EVENT, job.number, deliver, outer.done)

    def call_soon_threadsafe(
        self, callback: Any, args: tuple[Any, ...], send: Callable[..., Any]
    ) -> Any:
        """Queue a worker thread's callback with the run's scheduler, which records its order.

        `send` is the event loop's real `call_soon_threadsafe`.
        """
        job, context = self.current(), copy_context()
        context.run(JOB.set, job)
        context.run(SUBTASK.set, self._run.subtasks.executing())
        handle = asyncio.Handle(callback, args, self._loop, context)
        send(self._enqueue_callback, job, handle, context=Context())
        return handle

    def _enqueue_callback(self, job: ThreadJob | None, handle: asyncio.Handle) -> None:
        """Queue a thread's callback as an event. An unknown thread prevents a replay."""
        if job is None:
            self._run.mark_unreplayable(
                "receives a callback from a thread that its run did not start"
            )
        number = 0 if job is None else job.number
        self._run.enqueue(JOB_EVENT, number, lambda: run_now(handle), handle.cancelled)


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
            job.subtask.note_end()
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
