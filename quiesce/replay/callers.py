"""Decides for which run a thread calls a server, and which runs lack a model call.

Tasks, threads and pool jobs belong to the run that has started them. One that has had a turn must
end with that run, because it may have served others. A run also fails if it is known to lack a
call, or beside a call of unknown origin.
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
import re
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextvars import Context, ContextVar, copy_context
from typing import Any

import httpx
from attrs import define, field

from quiesce.replay import subtasks
from quiesce.replay.context import (
    CURRENT,
    GUARD,
    IN_UNRECORDED_STEP,
    SCOPE,
    SESSION,
    THIS_THREAD,
    TOOL_WORK,
    calling_run,
    environment_call,
)
from quiesce.replay.subtasks import Subtask
from quiesce.replay.thread_jobs import ThreadJob

SHARED_THREAD = "from a thread or task that several rollouts may share"
CHILD_PROCESS = "from another process"
RAW_CONNECTION = "over a connection that quiesce cannot record"
OTHER_ROLLOUT = "by another rollout, which has passed the reply on"
# A subtask that has delivered its result gets this long to end.
GRACE_PAUSES_S = (*[0.0] * 10, *[0.002] * 25, *[0.05] * 20)
_LIMITERS = ("Lock.", "Semaphore.", "BoundedSemaphore.", "CapacityLimiter.")
_NETWORK_MODULES = ("httpcore.", "httpcore2.", "aiohttp.", "urllib3.", "asyncio.selector_events")
_WAKING_PACKAGES = ("quiesce", "asyncio", "anyio", "threading", "queue")
_GENERATING_ROUTE = re.compile(r"/(completions|responses|messages|generate)/?$")


@define(eq=False)
class Caller:
    """A run, as its threads and processes know it. They may outlive it, so they hold only this.

    Attributes:
        run: Returns the run's scheduler, or None once that has been freed.
        is_model: Returns whether a URL belongs to the run's model server.
        scope: The run's `Scope`, from when it first starts a helper until it ends.
        missed: How it made a model call that is not among its turns, if it did.
        suspected: How a model call was made that may have been for it, if one was.
        unreached: The models to which it could not connect and why, by `messages_key`.
        child_mark: The value of `_CHILD_MARK` when it first used a forked process.
    """

    run: Callable[[], Any]
    is_model: Callable[[httpx.URL], bool]
    process: int = field(factory=os.getpid)
    scope: Any = None
    missed: str | None = None
    suspected: str | None = None
    child_mark: bytes | None = None
    unreached: dict[int, str] = field(factory=dict, repr=False)


@define(eq=False)
class Helper:
    """The work of a plain thread, or one item of a pool that does not pass on the context.

    Attributes:
        caller: The run that started it, `STEP`, or None if neither did.
    """

    caller: Caller | None
    job: ThreadJob | None = None

    @property
    def subtask(self) -> Subtask | None:
        return None if self.job is None else self.job.subtask


STEP = Caller(lambda: None, lambda _: False)  # all steps and tools, whose calls are never turns
HELPER: ContextVar[Helper | None] = ContextVar("quiesce_helper", default=None)
LIVE: dict[Any, Caller] = {}  # by scheduler
# Forked processes share this memory, and change it when they call the model.
_CHILD_MARK = mmap.mmap(-1, 8)


def begin(run: Any, is_model: Callable[[httpx.URL], bool]) -> None:
    LIVE[run] = Caller(weakref.ref(run), is_model)


async def let_subtasks_end(run: Any) -> None:
    """Give the subtasks that have turns a moment to end."""
    for pause_s in GRACE_PAUSES_S:
        if run.over or all(each.open_calls for each in _left_running(run)):
            return
        await Context().run(asyncio.ensure_future, asyncio.sleep(pause_s))


def _left_running(run: Any) -> list[Subtask]:
    """Return the subtasks that have turns, and may be waiting for work from other runs."""

    def is_left(subtask: Subtask) -> bool:
        # What the run has given up ends by itself, and so does all that works for it.
        if any(it.is_running and not it.is_background for it in list(subtask.lineage())[1:-1]):
            return False
        if subtask.kind == "job":
            return not (subtask.open_calls or subtask.is_inline) and run.jobs.is_waiting(subtask)
        return subtask.is_background

    return [each for each in run.subtasks.with_turns if each.is_running and is_left(each)]


def end(run: Any, *, has_failed: bool) -> str | None:
    """Stop following a run, and return an error if its turns cannot be attributed."""
    caller = LIVE.pop(run)
    caller.scope = None
    if not run.over and _left_running(run):
        suspect(LIVE.values(), SHARED_THREAD)
        blame([None if has_failed else caller], SHARED_THREAD)
    if any(peer.root.turns for peer in run.woken_by):
        suspect([caller], OTHER_ROLLOUT)
    if caller.child_mark not in (None, _CHILD_MARK[:]):
        blame([caller], CHILD_PROCESS)
    how = caller.missed or (None if run.subtasks.has_called_model else caller.suspected)
    if how is None:
        return None
    return (
        f"UncapturedModelCall: The model was called {how}, so this rollout's tokens may "
        "be incomplete or another's. Call it with a Python HTTP client, from the agent's own task "
        "or thread or from a ThreadPoolExecutor, and end the tasks and threads that call it before "
        "the agent returns. If the call is not to be trained on, like a health check, "
        "make it inside a `quiesce.gym.step`, or set `allow_uncaptured` in `agent_options`."
    )


def note_wake_up(waiter: Any, woken: Subtask | None = None) -> None:
    """Note that the caller ends a wait of this run's subtask, if it works for another run."""
    waker = CURRENT.get()
    if waker is None or waker is waiter or waiter is None or waiter.over:
        return
    waiter.has_met_peers = waker.has_met_peers = True
    if waiter.loop.is_this_thread():
        waiter.clock.skip_delays_of_peers()
    # A worker in the background, such as a library's logger, shares no data of the agents.
    is_worker = (woken is not None and woken.worker) or waker.subtasks.executing().worker
    if not (is_worker or waker.subtasks in waiter.woken_by or _passes_permit()):
        waiter.woken_by += (waker.subtasks,)
        waiter.shares_data = waker.shares_data = True


def _passes_permit() -> bool:
    """Return whether the caller only hands on a lock, a permit or a pooled connection."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(_NETWORK_MODULES) or frame.f_code.co_qualname.startswith(_LIMITERS):
            return True
        # A blocking call may run the event loop, whose callbacks are not part of that call.
        if module == "asyncio.events" or module.partition(".")[0] not in _WAKING_PACKAGES:
            break
    return False


def blame(callers: Iterable[Caller | None], how: str) -> None:
    """Fail these runs."""
    for caller in callers:
        if caller is not None and caller is not STEP:
            caller.missed = caller.missed or how


def suspect(callers: Iterable[Caller | None], how: str) -> None:
    """Fail those of these runs that end without a model call of their own."""
    for caller in callers:
        if caller is not None and caller is not STEP:
            caller.suspected = caller.suspected or how


def current_helper() -> Helper | None:
    """Return the helper that is executing, unless the context names a run or step of its own."""
    helper = HELPER.get()
    if helper is None:
        return None
    if CURRENT.get() is not None:  # It counts if the thread was started in a copy of that context.
        return helper if helper.job is not None and THIS_THREAD.job is helper.job else None
    return helper


def current_caller() -> Caller | None:
    """Return the run for which this code works, `STEP`, or None if that is unknown."""
    if (run := CURRENT.get()) is not None:
        return LIVE.get(run)
    if IN_UNRECORDED_STEP.get():
        return STEP
    if GUARD.get() is not None or TOOL_WORK.get() is not None or SESSION.get() is not None:
        return STEP
    helper = HELPER.get()
    return None if helper is None else helper.caller


def recording_run() -> Any:
    """Return the scheduler of the run that records this code's calls, if there is one."""
    if (call := environment_call()) is not None and call.run.pid == os.getpid():
        return call.run if call.run.cancelled or not call.run.over else None
    caller = current_caller()
    if caller is None:
        return calling_run()
    if caller.process != os.getpid():
        return None
    run = caller.run()
    return run if run is not None and (run.cancelled or not run.over) else None


def run_of_thread() -> Any:
    """Return the scheduler of the run that has started this plain thread, if there is one."""
    helper = HELPER.get()
    return None if helper is None or not helper.caller else helper.caller.run()


def run_for(url: httpx.URL) -> Any:
    """Return the scheduler of the run that records this code's call to a URL, if there is one."""
    run = recording_run()
    transport = run and run.transport
    if transport is None or not transport.knows(url):
        return None
    # A checkpointed method's call to a judge is covered by its outcome, as a step's is.
    return None if environment_call() is not None and transport.is_other_host(url) else run


@contextlib.contextmanager
def acting_for(run: Any) -> Iterator[None]:
    """Make a helper a part of its run for the duration of a recorded call."""
    helper = current_helper()
    if helper is None or helper.caller is None or run.loop.is_this_thread():
        yield
        return
    before = CURRENT.set(run)
    outer_scope = SCOPE.set(helper.caller.scope)
    try:
        yield
    finally:
        SCOPE.reset(outer_scope)
        CURRENT.reset(before)


@contextlib.contextmanager
def unrecorded_step() -> Iterator[None]:
    """Ignore the model calls of a step that is not recorded, as in a thread."""
    before = IN_UNRECORDED_STEP.get()
    IN_UNRECORDED_STEP.set(True)
    try:
        yield
    finally:
        # `reset` fails if the collector closes a coroutine elsewhere.
        IN_UNRECORDED_STEP.set(before)


def is_generation(caller: Caller, url: httpx.URL) -> bool:
    return _GENERATING_ROUTE.search(url.path) is not None and caller.is_model(url)


def note_direct_post(url: httpx.URL) -> bool:
    """Blame the runs that may be behind this unrecorded request, and return if it samples."""
    caller = current_caller()
    helper = current_helper()
    if caller is STEP and (IN_UNRECORDED_STEP.get() or helper is None or helper.caller is not STEP):
        return False
    live = LIVE.copy()
    sample = caller if caller not in (None, STEP) else next(reversed(live.values()), None)
    if sample is None or not is_generation(sample, url):
        return False
    if sample.process != os.getpid():
        if caller is not STEP:
            _CHILD_MARK[:] = Context().run(os.urandom, len(_CHILD_MARK))
        return True
    subtask = subtasks.current()
    if caller in live.values():
        blame([caller], RAW_CONNECTION)
    elif subtask is None:
        if not _has_steps(live):  # Otherwise the thread may work for one of those.
            (blame if caller is None else suspect)(live.values(), _from_here())
    elif (worker := subtask.worker) is not None:  # It has outlived its run.
        (blame if worker.turns else suspect)(live.values(), _from_here())
    return True


def _from_here() -> str:
    if hasattr(asyncio._get_running_loop(), "is_this_thread"):
        return "from a task that may work for any rollout"
    return f"from the thread {threading.current_thread().name!r}, which may work for any rollout"


def _has_steps(live: Iterable[Any]) -> bool:
    return any(each and each.has_steps_in_flight for each in (run.transport for run in live))


def is_leaving_run(coroutine: Any, context: Context | None) -> bool:
    """Return whether an agent starts this coroutine in a context that names no run or step."""
    if subtasks.current() is None or (GUARD.get() if context is None else context.get(GUARD)):
        return False
    frame = getattr(coroutine, "cr_frame", None)
    module = "quiesce" if frame is None else str(frame.f_globals.get("__name__"))
    return module.partition(".")[0] != "quiesce"


def of_unknown_run(context: Context | None) -> Context:
    """Return a task's context, in which its model calls count as those of an unknown rollout."""
    context = copy_context() if context is None else context
    with contextlib.suppress(RuntimeError):  # The caller has entered it.
        context.run(HELPER.set, Helper(None))
    return context


def may_be_agent() -> bool:
    """Return False for the servers' and the trainer's own work, on the loop or the main thread."""
    if CURRENT.get() is not None or HELPER.get() is not None:
        return True
    if not LIVE or hasattr(asyncio._get_running_loop(), "is_this_thread"):
        return False
    return threading.current_thread() is not threading.main_thread()


def note_unreadable_request(address: str) -> None:
    """Blame the calling run if it sends its model server something other than an HTTP/1 request."""
    caller = current_caller()
    origins = (httpx.URL(f"{scheme}://{address}/") for scheme in ("http", "https"))
    if caller is not None and any(map(caller.is_model, origins)):
        blame([caller], RAW_CONNECTION)


def note_use_of_process() -> None:
    """Hold the calling run responsible for the model calls of forked processes from now on."""
    caller = current_caller()
    if caller is not None and caller.child_mark is None:
        caller.child_mark = _CHILD_MARK[:]
