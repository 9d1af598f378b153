"""Decides for which run a thread calls a server, and which runs lack a model call (W77).

A plain thread gets nothing of the run that starts it, because it may outlive that run and serve
others. It acts for the run only during a call, and only while nothing shows that it is shared.
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
import re
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from contextvars import Context, ContextVar
from typing import Any

import httpx
from attrs import define, field

from quiesce.participants.replay.context import (
    CURRENT,
    GUARD,
    SCOPE,
    SESSION,
    THIS_THREAD,
    TOOL_WORK,
    calling_run,
)
from quiesce.participants.replay.thread_jobs import ThreadJob, is_in_main_loop, waits_for_work

SHARED_THREAD = "from a thread that several rollouts may share"
CHILD_PROCESS = "from another process"
RAW_CONNECTION = "over a connection that quiesce cannot record"
_GENERATING_ROUTE = re.compile(r"/(completions|responses|messages|generate)/?$")


@define(eq=False)
class Caller:
    """A run, as its threads and processes know it. They may outlive it, so they hold only this.

    Attributes:
        run: Returns the run's scheduler, or None once that has been freed.
        is_model: Returns whether a URL belongs to the run's model server.
        scope: The run's `Scope`, from when it first starts a helper until it ends.
        missed: How it made a model call that is not among its turns, if it did.
        unreached: The models to which it could not connect and why, by `messages_key`.
        child_mark: The value of `_CHILD_MARK` when it first used a forked process.
    """

    run: Callable[[], Any]
    is_model: Callable[[httpx.URL], bool]
    process: int = field(factory=os.getpid)
    scope: Any = None
    missed: str | None = None
    child_mark: bytes | None = None
    # Unlike empty sets, empty dicts give the garbage collector no work (H20).
    helpers: dict[Helper, None] = field(factory=dict)
    queues: dict[QueueUsers, None] = field(factory=dict)
    unreached: dict[int, str] = field(factory=dict, repr=False)


@define(eq=False)
class QueueUsers:
    """The live runs that use a queue.

    Attributes:
        takers: Those that treat it as a pool. A worker that never puts anything back is no taker.
        sender: The helper that last put something into it.
        sources: That helper's inboxes if it is shared, because it may pass on their work.
    """

    givers: set[Caller] = field(factory=set)
    takers: set[Caller] = field(factory=set)
    had_other_givers: bool = False  # runs that have ended
    sender: Helper | None = None
    sources: tuple[QueueUsers, ...] = ()

    def has_work_of_others(self, caller: Caller | None) -> bool:
        return self.had_other_givers or bool(self.givers - self.takers - {caller})


@define(eq=False)
class Helper:
    """The work of a plain thread, or one item of a pool that does not pass on the context.

    Attributes:
        caller: The run that started it, `STEP`, or None if neither did.
        inboxes: The queues from which it has taken an item, directly or through a shared helper.
        outboxes: The queues into which it has put an item.
        calls: How many of its recorded calls are in flight.
        is_private: Whether it is known to end with its work, because it is joined or a pool's item.
    """

    caller: Caller | None
    job: ThreadJob | None = None
    thread: int = 0
    inboxes: weakref.WeakSet[QueueUsers] = field(factory=weakref.WeakSet)
    outboxes: weakref.WeakSet[QueueUsers] = field(factory=weakref.WeakSet)
    calls: int = 0
    is_private: bool = False
    is_known_shared: bool = False
    has_called_model: bool = False
    turns: int = 0

    @property
    def is_shared(self) -> bool:
        if self.is_known_shared or self.caller is None:
            return True
        return any(inbox.has_work_of_others(self.caller) for inbox in self.inboxes)


STEP = Caller(lambda: None, lambda _: False)  # all steps and tools, whose calls are never turns
HELPER: ContextVar[Helper | None] = ContextVar("quiesce_helper", default=None)
_IN_STEP = ContextVar("quiesce_in_unrecorded_step", default=False)
LIVE: dict[Any, Caller] = {}  # by scheduler
# Forked processes share this memory, and change it when they call the model.
_CHILD_MARK = mmap.mmap(-1, 8)


def begin(run: Any, is_model: Callable[[httpx.URL], bool]) -> None:
    LIVE[run] = Caller(weakref.ref(run), is_model)


def end(run: Any) -> str | None:
    """Stop following a run, and return its error if it made a model call that is not a turn."""
    caller = LIVE[run]
    for helper in caller.helpers.copy():
        if not (helper.is_private or helper.inboxes) and _is_worker(helper, run):
            # It gets its work in a way that does not show from whom.
            helper.is_known_shared = True
            blame(LIVE.copy().values() if helper.turns else (), SHARED_THREAD)
    del LIVE[run]
    caller.scope = None
    while caller.queues:
        users, _ = caller.queues.popitem()
        users.had_other_givers |= caller not in users.takers
        users.givers.discard(caller)
        users.takers.discard(caller)
    if caller.child_mark not in (None, _CHILD_MARK[:]):
        blame([caller], CHILD_PROCESS)
    if caller.missed is None:
        return None
    return (
        f"UncapturedModelCall: The model was called {caller.missed}, so this rollout's tokens may "
        "be incomplete. Call it with a Python HTTP client, from the agent's own task or thread or "
        "from a ThreadPoolExecutor. If the call is not to be trained on, like a health check, "
        "make it inside a `quiesce.gym.step`, or set `allow_uncaptured` in `agent_options`."
    )


def _is_worker(helper: Helper, run: Any) -> bool:
    frame = sys._current_frames().get(helper.thread)
    if not helper.calls:
        return waits_for_work(frame)
    # A run that was cut off leaves its own threads behind, and one call may be in a retry loop.
    was_cut_off = run.over or run.jobs.are_executing
    return not was_cut_off and helper.turns > 1 and is_in_main_loop(frame)


def blame(callers: Iterable[Caller | None], how: str) -> None:
    for caller in callers:
        if caller is not None and caller is not STEP:
            caller.missed = caller.missed or how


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
    if _IN_STEP.get():
        return STEP
    if GUARD.get() is not None or TOOL_WORK.get() is not None or SESSION.get() is not None:
        return STEP
    helper = HELPER.get()
    return None if helper is None else helper.caller


def recording_run() -> Any:
    """Return the scheduler of the run that records this code's calls, if there is one."""
    caller = current_caller()
    helper = current_helper()
    if caller is None:
        return calling_run()
    if caller.process != os.getpid() or (helper is not None and helper.is_shared):
        return None
    run = caller.run()
    return run if run is not None and (run.cancelled or not run.over) else None


def run_of_thread() -> Any:
    """Return the scheduler of the run that has this plain thread to itself, if there is one."""
    helper = HELPER.get()
    return None if helper is None or not helper.caller or helper.is_shared else helper.caller.run()


def run_for(url: httpx.URL) -> Any:
    """Return the scheduler of the run that records this code's call to a URL, if there is one."""
    run = recording_run()
    transport = run and run.transport
    return run if transport is not None and transport.knows(url) else None


@contextlib.contextmanager
def acting_for(run: Any, url: httpx.URL) -> Iterator[None]:
    """Make a helper a part of its run for the duration of a recorded call."""
    helper = current_helper()
    if helper is None or helper.caller is None or run.loop.is_this_thread():
        yield
        return
    if is_generation(helper.caller, url):
        helper.has_called_model = True
        helper.turns += 1
    before = CURRENT.set(run)
    outer_scope = SCOPE.set(helper.caller.scope)
    helper.calls += 1
    try:
        yield
    finally:
        helper.calls -= 1
        SCOPE.reset(outer_scope)
        CURRENT.reset(before)


@contextlib.contextmanager
def unrecorded_step() -> Iterator[None]:
    """Keep the model calls of a step in a plain thread from being turns, or from being missed."""
    before = _IN_STEP.get()
    _IN_STEP.set(True)
    try:
        yield
    finally:
        _IN_STEP.set(before)  # `reset` fails if the collector closes a coroutine elsewhere.


def is_for_worker() -> bool:
    """Return whether the event loop makes this call for a plain thread that takes on work."""
    helper = HELPER.get()
    if helper is None or helper.is_private:
        return False
    return helper.is_known_shared or bool(helper.inboxes)


def is_generation(caller: Caller, url: httpx.URL) -> bool:
    return _GENERATING_ROUTE.search(url.path) is not None and caller.is_model(url)


def note_direct_post(url: httpx.URL) -> None:
    """Blame the runs for which this code may work, if this unrecorded request samples tokens."""
    caller = current_caller()
    helper = current_helper()
    if caller is STEP and (_IN_STEP.get() or helper is None or helper.caller is not STEP):
        return
    live = LIVE.copy()
    sample = caller if caller not in (None, STEP) else next(reversed(live.values()), None)
    if sample is None or not is_generation(sample, url):
        return
    if sample.process != os.getpid():
        if caller is not STEP:
            _CHILD_MARK[:] = Context().run(os.urandom, len(_CHILD_MARK))
    elif helper is not None and helper.is_shared:
        helper.has_called_model = True
        givers = [giver for inbox in helper.inboxes for giver in inbox.givers.copy()]
        had_givers = any(inbox.had_other_givers for inbox in helper.inboxes)
        suspects = _suspects(live)
        how = _from_this_thread()
        blame(givers if givers or had_givers or caller is STEP else suspects, how)
        if suspects or had_givers or any(giver is not STEP for giver in givers):
            blame([caller], how)  # What it took may have been a permit for its starter's own call.
    elif helper is not None:
        helper.has_called_model = True
        blame([caller], RAW_CONNECTION)
    elif CURRENT.get() is not None:
        blame([caller], RAW_CONNECTION)
    else:
        HELPER.set(Helper(None, has_called_model=True))
        blame(_suspects(live), _from_this_thread())


def _from_this_thread() -> str:
    return f"from the thread {threading.current_thread().name!r}, which may work for any rollout"


def _suspects(live: dict[Any, Caller]) -> Collection[Caller]:
    """Return the runs that may be behind a call of unknown origin, unless a step may be."""
    transports = (run.transport for run in live)
    return () if any(each and each.has_steps_in_flight for each in transports) else live.values()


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


def note_result(helper: Helper | None, receiver: Caller | None) -> None:
    """Blame both runs if a helper that has called the model hands a result to another run."""
    if helper is None or helper.is_private or not helper.has_called_model:
        return
    if receiver not in (None, helper.caller):
        was_shared = helper.is_shared  # In that case this call has not become its starter's turn.
        helper.is_known_shared = True
        blame([receiver, None if was_shared else helper.caller], SHARED_THREAD)


def note_use_of_process() -> None:
    """Hold the calling run responsible for the model calls of forked processes from now on."""
    caller = current_caller()
    if caller is not None and caller.child_mark is None:
        caller.child_mark = _CHILD_MARK[:]
