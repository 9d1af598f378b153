"""An asyncio event loop that knows to which run each task, callback and timer belongs.

An agent loop's timers do not count the time for which the run is held, because users put
`asyncio.timeout(60)` around a model call, and a pause of several minutes must not fail the rollout.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import operator
import sys
import weakref
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context
from time import monotonic_ns  # the real one: patches leave this package alone
from typing import Any, cast

from quiesce.replay import callers, subtasks
from quiesce.replay.alarms import in_callers_scope
from quiesce.replay.clock_and_random import wall_us
from quiesce.replay.context import (
    CURRENT,
    FOR_BLOCKING_CODE,
    JOB,
    SCOPE,
    SUBTASK,
    THIS_THREAD,
    TOOL_WORK,
)
from quiesce.replay.run_clock import RunClock, Timer
from quiesce.replay.subtasks import Subtask
from quiesce.replay.thread_clock import Source
from quiesce.replay.work_time import HoldTimes
from quiesce.storage.journal.journal import Beginning
from quiesce.storage.journal.unrecorded import CONNECTION, PROCESS, UnrecordedKind

MAX_THREADS = 4096  # shared by all runs of a process, and started on demand
_ASYNC_PACKAGES = ("asyncio.", "anyio.")


class RunTask(asyncio.Task[Any]):
    """A task of a run. It hashes by number, so that a restore repeats the order of a set."""

    def __init__(self, number: int, parent: Subtask, coro: Any, **options: Any) -> None:
        self.number = number
        self.subtask = Subtask("task", parent, weakref.ref(self))
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self.number

    def __await__(self) -> Generator[Any, None, Any]:
        subtask = self.subtask
        subtask.is_awaited = True
        coro = self.get_coro()
        if inspect.iscoroutine(coro) and inspect.getcoroutinestate(coro) == inspect.CORO_CREATED:
            subtask.is_inline |= subtasks.current() is subtask.parent
        return super().__await__()

    def add_done_callback(self, callback: Any, /, **options: Any) -> None:
        # `gather`, `wait` and task groups wait with callbacks. Those of others only clean up.
        module = getattr(getattr(callback, "func", callback), "__module__", None) or ""
        self.subtask.is_awaited |= module.startswith(_ASYNC_PACKAGES)
        super().add_done_callback(callback, **options)


def _own_io(name: str, what: str, kind: UnrecordedKind = CONNECTION) -> Any:
    """Wrap the event loop's I/O method `name`, so that a run's journal notes its use.

    `what` is a format string that describes the I/O.
    """

    async def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        scheduler = CURRENT.get()
        if scheduler is not None:
            scheduler.note_own_io(what.format(args[1:3]), kind)
        result = await getattr(super(RunAwareMixin, self), name)(*args, **kwargs)
        if scheduler is not None and kind == CONNECTION:
            scheduler.has_own_connection = True
        return result

    return method


class RunAwareMixin(asyncio.BaseEventLoop):
    """An event loop mixin that follows the callbacks, timers and threads of runs."""

    def beginning(self) -> Beginning:
        """Return the seed and clock values for a run that starts now."""
        return Beginning.now(int(self.real_time() * 1e6), wall_us())

    def run_clock(self, begin: Beginning, holds: HoldTimes) -> RunClock:
        """Create the pausable clock of a run that starts with these clock values."""
        return RunClock(self, begin, holds)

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
        """Schedule a callback that belongs to no run, and so is not held back."""
        return super().call_soon(callback, *args, context=Context())

    def real_call_at(self, when: float, callback: Any, *args: Any) -> asyncio.TimerHandle:
        """Set a timer on the real clock that belongs to no run, and so is never paused."""
        return super().call_at(when, callback, *args, context=Context())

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
            custom.subtask = Subtask("task", parent, weakref.ref(custom), is_awaited=True)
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
        """Set a timer. Within a run, it follows the run's pausable clock."""
        scheduler = CURRENT.get()
        if scheduler is None:
            return super().call_at(when, callback, *args, context=context)
        return Timer(scheduler, when - self.time(), callback, args, context=context)

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Set a timer. Within a run, it follows the run's pausable clock."""
        scheduler = CURRENT.get()
        if scheduler is None:
            return super().call_later(delay, callback, *args, context=context)
        return Timer(scheduler, delay, callback, args, context=context)

    def call_soon(  # type: ignore[override]
        self, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback, and note that its run is active."""
        scheduler = CURRENT.get() if context is None else context.get(CURRENT)
        if context is not None and (step := context.get(TOOL_WORK)) is not None:
            step.note_wake_up()
        handle = super().call_soon(callback, *args, context=context)
        if scheduler is not None:
            scheduler.note_callback()
            if CURRENT.get() is not scheduler:
                task = getattr(callback, "__self__", None)
                callers.note_wake_up(scheduler, getattr(task, "subtask", None))
        return handle

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback. One from a run's thread acts for that thread."""
        scheduler = CURRENT.get()
        if scheduler is None:
            return super().call_soon_threadsafe(callback, *args, context=context)
        if context is None:
            context = copy_context()
            context.run(SUBTASK.set, scheduler.subtasks.executing())
            if not self.is_this_thread():
                context.run(JOB.set, scheduler.jobs.current())
        if self.is_this_thread():
            return self.call_soon(callback, *args, context=context)
        send = super().call_soon_threadsafe
        if scheduler.replay is None:
            return send(callback, *args, context=context)
        with scheduler.jobs.sending(send):
            return send(callback, *args, context=context)

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Any, *args: Any
    ) -> Any:
        """Run a function in an executor. Work in a thread belongs to the calling run."""
        scheduler = CURRENT.get()
        if executor is None and TOOL_WORK.get() is not None:
            executor = _run_thread_pool()  # Steps would be charged for a wait in the default pool.
        if scheduler is None or not isinstance(executor, ThreadPoolExecutor | None):
            return super().run_in_executor(executor, func, *args)
        submit: Any = functools.partial(super().run_in_executor, executor or _run_thread_pool())
        scoped = functools.partial(submit, in_callers_scope(operator.call))
        is_inline = sys._getframe(1).f_code is asyncio.to_thread.__code__
        return scheduler.jobs.start(scoped, functools.partial(func, *args), is_inline=is_inline)

    create_connection = _own_io("create_connection", "opens a connection of its own to {}")
    create_datagram_endpoint = _own_io(
        "create_datagram_endpoint", "opens a datagram socket of its own"
    )
    sock_connect = _own_io("sock_connect", "connects a socket of its own to {}")
    subprocess_exec = _own_io("subprocess_exec", "starts a process", PROCESS)
    subprocess_shell = _own_io("subprocess_shell", "starts a process", PROCESS)


@functools.cache
def _run_thread_pool() -> ThreadPoolExecutor:
    """Return the thread pool for runs, which is separate from the event loop's small one.

    A function occupies its thread while it waits for a reply or for a snapshot to finish. In the
    default pool that would block other work, including the writing of that same snapshot.
    """
    return ThreadPoolExecutor(MAX_THREADS, thread_name_prefix="quiesce-run")


class RunAwareLoop(RunAwareMixin, asyncio.SelectorEventLoop):
    """The event loop of a Gym server's process."""


_RUN_AWARE_CLASSES: dict[
    type, type
] = {}  # each event loop class, and its subclass with RunAwareMixin


def make_run_aware(loop: asyncio.AbstractEventLoop) -> RunAwareMixin:
    """Add `RunAwareMixin` to a running event loop in place, and return the loop.

    Raises:
        RuntimeError: The loop is not asyncio's own, so its timers could not be paused.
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
