"""An asyncio event loop that knows to which run each task, callback and timer belongs.

An agent loop's timers are delivered like replies, in a recorded order. They do not count the time
for which the run is parked, because users put `asyncio.timeout(60)` around a model call and a pause
of several minutes must not fail the rollout.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import operator
import sys
import weakref
from collections import deque
from collections.abc import Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context
from time import monotonic_ns  # the real one: patches leave this package alone
from types import FrameType
from typing import TYPE_CHECKING, Any, cast

from quiesce.replay import callers, meetings, subtasks
from quiesce.replay.alarms import in_callers_scope
from quiesce.replay.clock_and_random import wall_us
from quiesce.replay.context import (
    CURRENT,
    FOR_BLOCKING_CODE,
    SCOPE,
    STEP_OF,
    SUBTASK,
    THIS_THREAD,
    TOOL_WORK,
)
from quiesce.replay.run_clock import END_OF_SLEEP, RunClock, Timer
from quiesce.replay.scheduler import PendingEvent, Scheduler
from quiesce.replay.subtasks import Subtask
from quiesce.replay.thread_clock import Source
from quiesce.replay.work_time import HoldTimes
from quiesce.storage.journal.journal import Beginning
from quiesce.storage.journal.unrecorded import CONNECTION, PROCESS, UnrecordedKind

MAX_THREADS = 4096  # shared by all runs of a process, and started on demand
YIELD_EVERY_BYTES = 1 << 14  # chunk size of a streamed reply; an SDK parses one in about 20 ms
_ASYNC_PACKAGES = ("asyncio.", "anyio.")


class RunFuture(asyncio.Future[Any]):
    """A future that hashes by number, not address, so that sets keep their order in a replay."""

    __slots__ = ("quiesce_receiver",)  # The collector would track a dict that held it.
    number = 0

    def __hash__(self) -> int:
        return self.number

    def set_result(self, result: Any, /) -> None:
        super().set_result(result)
        if not isinstance(result, bool | None) or _may_signal_answer(sys._getframe(1)):
            subtasks.note_answer([self], result)


def _may_signal_answer(frame: FrameType) -> bool:
    """Return whether this frame, which wakes a task without a value, passes more than a permit."""
    if frame.f_code is not asyncio.Event.set.__code__:
        is_lock = frame.f_code.co_qualname.startswith(("Lock.", "Condition."))
        run = CURRENT.get()
        return is_lock and run is not None and run.subtasks.has_several_conversations
    # anyio builds its limiters from events.
    return not str((frame.f_back or frame).f_globals.get("__name__")).startswith("anyio.")


def _note_plain_future(future: Any, waiter: Scheduler) -> None:
    """Note the result of an `asyncio.Future()`, which may be as old as the run that awaits it."""
    result = future._result
    if not isinstance(result, bool | None):
        future.quiesce_receiver = waiter.subtasks
        future.quiesce_since = waiter.subtasks.root.id
        subtasks.note_answer([future], result)


def is_waiting_callback(callback: Any) -> bool:
    """Return whether `gather`, `wait` or a task group waits with it. Others only clean up."""
    module = getattr(getattr(callback, "func", callback), "__module__", None) or ""
    return module.startswith(_ASYNC_PACKAGES)


class _OfSubtask(asyncio.Future[Any] if TYPE_CHECKING else object):  # type: ignore[misc]
    """Tells a subtask who waits for its future, who stops waiting, and who takes its result."""

    subtask: Subtask

    def __await__(self) -> Generator[Any, None, Any]:
        self.subtask.note_wait()
        try:
            return (yield from super().__await__())
        finally:
            if self.done() and not self.cancelled():
                self.subtask.note_result_taken()

    def add_done_callback(self, callback: Any, /, **options: Any) -> None:
        if is_waiting_callback(callback):
            self.subtask.note_wait()
        super().add_done_callback(callback, **options)

    def remove_done_callback(self, callback: Any, /) -> int:
        if not self.done() and CURRENT.get() is not None:
            self.subtask.note_wait_in_vain()
        return int(super().remove_done_callback(callback))

    def result(self) -> Any:
        if self.done() and not self.cancelled():
            self.subtask.note_result_taken()
        return super().result()


class JobFuture(_OfSubtask, RunFuture):
    """The future of a run's thread job."""


class RunTask(_OfSubtask, asyncio.Task[Any]):
    """A task that hashes by number like `RunFuture`. The number also identifies its wake-ups."""

    def __init__(self, number: int, parent: Subtask, coro: Any, **options: Any) -> None:
        self.number = number
        self.subtask = Subtask("task", parent, weakref.ref(self))
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self.number

    def __await__(self) -> Generator[Any, None, Any]:
        coro = self.get_coro()
        if inspect.iscoroutine(coro) and inspect.getcoroutinestate(coro) == inspect.CORO_CREATED:
            self.subtask.is_awaited_at_once = subtasks.current() is self.subtask.parent
        return super().__await__()


def _unreplayable_io(name: str, what: str, kind: UnrecordedKind = CONNECTION) -> Any:
    """Wrap the event loop's I/O method `name`, so that a rollout that calls it is not replayed.

    The method still works. `what` is a format string that describes the I/O in the warning.
    """

    async def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        scheduler = CURRENT.get()
        if scheduler is not None:
            advice = "Have each rollout set up the state that it uses there, or use a `Tool`."
            scheduler.mark_unreplayable(what.format(args[1:3]), advice, kind)
        result = await getattr(super(RunAwareMixin, self), name)(*args, **kwargs)
        if scheduler is not None and kind == CONNECTION:
            scheduler.has_own_connection = True
        return result

    return method


class RunAwareMixin(asyncio.BaseEventLoop):
    """An event loop mixin that routes a run's callbacks, timers and threads to its scheduler."""

    def beginning(self) -> Beginning:
        """Return the seed and clock values for a run that starts now."""
        return Beginning.now(int(self.real_time() * 1e6), wall_us())

    def run_clock(self, begin: Beginning, holds: HoldTimes) -> RunClock:
        """Create the pausable clock of a run that starts with these clock values."""
        return RunClock(self, begin, holds)

    def choose_event(self, pending: Sequence[PendingEvent], _: Scheduler) -> PendingEvent | None:
        """Choose the event to deliver next from a non-empty list. An override may return None.

        None means that nothing is delivered yet.
        """
        return pending[0]

    def is_this_thread(self) -> bool:
        """Return whether the caller is on the thread that runs this event loop."""
        return asyncio._get_running_loop() is self

    def real_time(self) -> float:
        """Return the real monotonic time, even when called from a run with its own clock."""
        return float(self.real_source()() / 1e9) if THIS_THREAD.job else Context().run(super().time)

    def real_source(self) -> Source:
        """Return a function for `real_time` in nanoseconds, which a test's loop may simulate."""
        if super().time.__func__ is asyncio.BaseEventLoop.time:  # type: ignore[attr-defined]
            return monotonic_ns
        simulated = super().time
        return lambda: round(simulated() * 1e6) * 1000

    def real_call_soon(self, callback: Any, *args: Any) -> asyncio.Handle:
        """Schedule a callback that belongs to no run, and so is not recorded or held back."""
        return super().call_soon(callback, *args, context=Context())

    def real_call_at(self, when: float, callback: Any, *args: Any) -> asyncio.TimerHandle:
        """Set a timer on the real clock that belongs to no run, and so is never paused."""
        return super().call_at(when, callback, *args, context=Context())

    async def yield_to_other_runs(self, scheduler: Scheduler) -> None:
        """Yield to the event loop, but hold back this run's other ready callbacks meanwhile.

        Only work outside the run proceeds, so the run's callbacks keep the order that they would
        have if the calling task had not yielded.
        """
        ready: deque[asyncio.Handle] = self._ready  # type: ignore[attr-defined]
        held = {
            at: handle
            for at, handle in enumerate(ready)
            if handle._context.get(CURRENT) is scheduler  # type: ignore[attr-defined]
        }
        for at in held:
            ready[at] = nothing = asyncio.Handle(id, (), self, Context())
            nothing.cancel()
        try:
            await asyncio.sleep(0)
        finally:
            for handle in held.values():
                scheduler.admit_callback(handle)
                ready.append(handle)

    def stop(self) -> None:
        """Stop the event loop. An agent that asks for that ends only its own rollout."""
        if (scope := SCOPE.get()) is None:
            super().stop()
        else:
            scope.fail("The agent stopped the event loop.")

    def time(self) -> float:
        """Return the true time, less the lag of a run that catches up."""
        scheduler = CURRENT.get()
        if scheduler is None or not scheduler.catch_up.is_active:
            return super().time()
        scheduler.catch_up.note_reading(sys._getframe(1))
        return self.real_time() - float(scheduler.catch_up.lag_ns / 1e9)

    def create_future(self) -> asyncio.Future[Any]:
        """Create a future, numbered within a run so that it hashes the same in a replay."""
        scheduler = CURRENT.get()
        is_permit = sys._getframe(1).f_code in subtasks.ACQUIRE_CODES
        if scheduler is None:
            plain = super().create_future()
            if is_permit:
                plain.quiesce_is_permit = True  # type: ignore[attr-defined]
            if STEP_OF.get() is not None:
                subtasks.note_wait_of_step(sys._getframe(1), lambda: not plain.done())
            return plain
        future = RunFuture(loop=self)
        future.number = scheduler.next_number()
        subtasks.note_receiver(future)
        if is_permit:
            future.quiesce_is_permit = True  # type: ignore[attr-defined]
            scheduler.subtasks.last_permit = weakref.ref(future)
            if scheduler.subtasks.permits is not None:
                scheduler.subtasks.permits.append(lambda: not future.done())
        return future

    def new_job_future(self, number: int, subtask: Subtask) -> asyncio.Future[Any]:
        """Create a job's future. It hashes by `number`, so sets keep their order in a replay."""
        future = JobFuture(loop=self)
        future.number = number
        future.subtask = subtask
        return future

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        """Create a task, numbered within a run so that it hashes the same in a replay."""
        context = options.get("context")
        scheduler = CURRENT.get() if context is None else context.get(CURRENT)
        if scheduler is None:
            if callers.is_leaving_run(coro, context):
                options["context"] = callers.of_unknown_run(context)
            return super().create_task(coro, **options)
        parent = scheduler.subtasks.executing()
        if self.get_task_factory() is not None:
            custom: Any = super().create_task(coro, **options)
            # Nothing shows who waits for such a task.
            custom.subtask = Subtask("task", parent, weakref.ref(custom), awaited_at=subtasks.now())
            return cast("asyncio.Task[Any]", custom)
        task = RunTask(scheduler.next_number(), parent, coro, loop=self, **options)
        task.subtask.is_inline = FOR_BLOCKING_CODE.get()
        if not scheduler.replayed.is_set():
            running = (other for other in scheduler.replay_tasks if not other.done())
            scheduler.replay_tasks = (*running, task)
        return task

    def call_at(  # type: ignore[override]  # the callback arguments are untyped
        self, when: float, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Set a timer. Within a run, it follows the run's pausable clock and is recorded."""
        scheduler = CURRENT.get()
        if scheduler is None:
            return super().call_at(when, callback, *args, context=context)
        scheduler.keep_time_of_timer()
        return Timer(scheduler, when - self.time(), callback, args, context=context)

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Set a timer. Within a run, that reads the clock only after blocking work."""
        scheduler = CURRENT.get()
        if scheduler is None:
            return super().call_later(delay, callback, *args, context=context)
        scheduler.subtasks.may_wait_unseen |= callback is END_OF_SLEEP
        scheduler.keep_time_of_timer()
        return Timer(scheduler, delay, callback, args, context=context)

    def call_soon(  # type: ignore[override]
        self, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback. One that wakes a run from outside is queued as an event."""
        scheduler = CURRENT.get() if context is None else context.get(CURRENT)
        if context is not None and (step := context.get(TOOL_WORK)) is not None:
            step.note_wake_up()
            if args and (waiter := context.get(STEP_OF)) is not None:
                meetings.note_callback(waiter, callback, args[0])
        if scheduler is None or scheduler.admit_callback(callback):
            if args and scheduler is not None and scheduler.meetings.woken:
                meetings.note_callback(scheduler, callback, args[0])
            return super().call_soon(callback, *args, context=context)
        handle = asyncio.Handle(callback, args, self, context)
        if args and type(args[0]) is asyncio.Future:
            _note_plain_future(args[0], scheduler)
        if args:
            meetings.note_callback(scheduler, callback, args[0])
        scheduler.wake_up(getattr(callback, "__self__", None), handle)
        return handle

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback. One from a run's worker thread is queued as an event."""
        scheduler = CURRENT.get()
        if scheduler is not None or SUBTASK.get() is not None:
            subtasks.note_waking()
        if scheduler is None:
            return super().call_soon_threadsafe(callback, *args, context=context)
        if self.is_this_thread():
            if context is None:
                context = copy_context()
                context.run(SUBTASK.set, scheduler.subtasks.executing())
            return self.call_soon(callback, *args, context=context)
        send = super().call_soon_threadsafe
        handle: asyncio.Handle = scheduler.jobs.call_soon_threadsafe(callback, args, send)
        return handle

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Any, *args: Any
    ) -> Any:
        """Run a function in an executor. A run's thread work is tracked for replay."""
        scheduler = CURRENT.get()
        if executor is None and TOOL_WORK.get() is not None:
            executor = _run_thread_pool()  # Steps would be charged for a wait in the default pool.
        if scheduler is None or not isinstance(executor, ThreadPoolExecutor | None):
            return super().run_in_executor(executor, func, *args)
        submit: Any = functools.partial(super().run_in_executor, executor or _run_thread_pool())
        scoped = functools.partial(submit, in_callers_scope(operator.call))
        outer = scheduler.jobs.start(scoped, functools.partial(func, *args))
        outer.subtask.is_inline = sys._getframe(1).f_code is asyncio.to_thread.__code__
        return outer

    create_connection = _unreplayable_io("create_connection", "opens a connection of its own to {}")
    create_datagram_endpoint = _unreplayable_io(
        "create_datagram_endpoint", "opens a datagram socket of its own"
    )
    sock_connect = _unreplayable_io("sock_connect", "connects a socket of its own to {}")
    subprocess_exec = _unreplayable_io("subprocess_exec", "starts a process", PROCESS)
    subprocess_shell = _unreplayable_io("subprocess_shell", "starts a process", PROCESS)


@functools.cache
def _run_thread_pool() -> ThreadPoolExecutor:
    """Return the thread pool for runs, which is separate from the event loop's small one.

    A function occupies its thread while it waits for a reply or for a snapshot to finish. In the
    default pool that would block other work, including the writing of that same snapshot.
    """
    return ThreadPoolExecutor(MAX_THREADS, thread_name_prefix="quiesce-run")


async def let_others_run() -> None:
    """Let other runs proceed while the current run is in the middle of long work."""
    scheduler = CURRENT.get()
    if scheduler is not None and scheduler.loop.is_this_thread():
        await scheduler.loop.yield_to_other_runs(scheduler)


class RunAwareLoop(RunAwareMixin, asyncio.SelectorEventLoop):
    """The event loop of a Gym server's process."""


_RUN_AWARE_CLASSES: dict[
    type, type
] = {}  # each event loop class, and its subclass with RunAwareMixin


def make_run_aware(loop: asyncio.AbstractEventLoop) -> RunAwareMixin:
    """Add `RunAwareMixin` to a running event loop in place, and return the loop.

    Raises:
        RuntimeError: The loop is not asyncio's own, so its timers could not be replayed.
    """
    if isinstance(loop, RunAwareMixin):
        return loop
    if not isinstance(loop, asyncio.BaseEventLoop):
        raise RuntimeError(
            f"an agent server needs asyncio's own event loop, not {type(loop).__module__}: serve "
            "it with quiesce.gym.serve, or give uvicorn --loop asyncio"
        )
    kind = type(loop)
    if kind not in _RUN_AWARE_CLASSES:
        _RUN_AWARE_CLASSES[kind] = type(f"Parking{kind.__name__}", (RunAwareMixin, kind), {})
    adopted: Any = loop
    adopted.__class__ = _RUN_AWARE_CLASSES[kind]
    return adopted  # type: ignore[no-any-return]
