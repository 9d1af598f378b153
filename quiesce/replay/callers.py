"""Decides for which run a thread calls a server, and which runs lack a model call.

A plain thread gets nothing of the run that starts it, because it may outlive that run and serve
others. It acts for the run only during a call, and only while nothing shows that it is shared.

A run fails if it is known to lack a call, or if a subtask that may serve others has given it turns.
A call of unknown origin fails the runs that have none of their own, and marks the others. A run
that ends without any model call may have used another's through memory, so both are marked.
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
import re
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextvars import Context, ContextVar, copy_context
from time import sleep  # the real one: patches leave this package alone
from typing import Any, NamedTuple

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
from quiesce.util.reply import Reply

SHARED_THREAD = "from a thread or task that several rollouts may share"
CHILD_PROCESS = "from another process"
RAW_CONNECTION = "over a connection that quiesce cannot record"
# A subtask that has delivered its result gets this many rounds of the event loop to end.
GRACE_ROUNDS = 500
GRACE_PAUSE_S = 0.002  # in each of them, for another thread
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
        is_uncertain: Whether its turns are in doubt for a reason that never fails it.
        has_outlived_turn: Whether a run has ended that had a turn before this one's first call.
        was_follower: Whether it has ended without a model call, beside another run's turn.
        unreached: The models to which it could not connect and why, by `messages_key`.
        child_mark: The value of `_CHILD_MARK` when it first used a forked process.
    """

    run: Callable[[], Any]
    is_model: Callable[[httpx.URL], bool]
    process: int = field(factory=os.getpid)
    scope: Any = None
    missed: str | None = None
    suspected: str | None = None
    is_uncertain: bool = False
    has_outlived_turn: bool = False
    was_follower: bool = False
    child_mark: bytes | None = None
    # Unlike empty sets, empty dicts give the garbage collector no work.
    helpers: dict[Helper, None] = field(factory=dict)
    queues: dict[QueueUsers, None] = field(factory=dict)
    unreached: dict[int, str] = field(factory=dict, repr=False)

    @property
    def is_before_first_call(self) -> bool:
        run = self.run()
        return run in LIVE and not run.subtasks.has_called_model


@define(eq=False)
class QueueUsers:
    """The live runs that use a queue.

    Attributes:
        takers: Those that treat it as a pool. A worker that never puts anything back is no taker.
        workers: The subtasks that have taken an item.
        last_put: The `id` of the subtask that last put something into it, and when.
        sender: The helper that last put something into it.
        sources: That helper's inboxes if it is shared, because it may pass on their work.
    """

    givers: set[Caller] = field(factory=set)
    takers: set[Caller] = field(factory=set)
    had_other_givers: bool = False  # runs that have ended
    workers: weakref.WeakSet[Subtask] = field(factory=weakref.WeakSet)
    last_put: tuple[int, int] = (0, 0)
    sender: Helper | None = None
    sources: tuple[QueueUsers, ...] = ()

    def note_put(self) -> None:
        giver = subtasks.current()
        self.last_put = giver.id if giver else 0, subtasks.now()

    def has_work_of_others(self, caller: Caller | None) -> bool:
        return self.had_other_givers or bool(self.givers - self.takers - {caller})


@define(eq=False)
class Helper:
    """The work of a plain thread, or one item of a pool that does not pass on the context.

    Attributes:
        caller: The run that started it, `STEP`, or None if neither did.
        inboxes: The queues from which it has taken an item, directly or through a shared helper.
        outboxes: The queues into which it has put an item.
        is_private: Whether it is known to end with its work, because it is joined or a pool's item.
    """

    caller: Caller | None
    job: ThreadJob | None = None
    inboxes: weakref.WeakSet[QueueUsers] = field(factory=weakref.WeakSet)
    outboxes: weakref.WeakSet[QueueUsers] = field(factory=weakref.WeakSet)
    is_private: bool = False
    is_known_shared: bool = False
    has_called_model: bool = False

    @property
    def subtask(self) -> Subtask | None:
        return None if self.job is None else self.job.subtask

    @property
    def is_shared(self) -> bool:
        if self.is_known_shared or self.caller is None:
            return True
        return any(inbox.has_work_of_others(self.caller) for inbox in self.inboxes)


STEP = Caller(lambda: None, lambda _: False)  # all steps and tools, whose calls are never turns
HELPER: ContextVar[Helper | None] = ContextVar("quiesce_helper", default=None)
LIVE: dict[Any, Caller] = {}  # by scheduler
_WITHOUT_CALL: dict[Any, Caller] = {}  # the live runs that were not yet seen to call the model
# Forked processes share this memory, and change it when they call the model.
_CHILD_MARK = mmap.mmap(-1, 8)


def begin(run: Any, is_model: Callable[[httpx.URL], bool]) -> None:
    LIVE[run] = _WITHOUT_CALL[run] = Caller(weakref.ref(run), is_model)


class Attribution(NamedTuple):
    """Whether a run's turns are its own.

    Attributes:
        error: Why its rollout fails if tokens are needed, or None.
        is_uncertain: Whether it may lack a turn, or have one that it did not use.
        followers: The live runs that may have used its turns.
    """

    error: str | None
    is_uncertain: bool
    followers: tuple[Caller, ...]


async def let_subtasks_end(run: Any) -> None:
    """Give the subtasks that have turns, and no call in flight, a moment to end."""
    for _ in range(GRACE_ROUNDS):
        idle = [each for each in _possible_services(run) if not each.open_calls]
        if not idle or run.jobs.waits_for_loop:
            return
        tasks = (each.task and each.task() for each in idle)
        if not all(task and task.get_loop() is run.loop for task in tasks):
            sleep(GRACE_PAUSE_S)  # noqa: ASYNC251  # Other runs proceed between the rounds.
        await asyncio.sleep(0)  # A timer would be an event, which a replay might not repeat.


def end(run: Any, *, has_failed: bool) -> Attribution:
    """Stop following a run, and judge its turns."""
    caller = LIVE[run]
    _judge_subtasks(run, has_failed=has_failed)
    _look_for_services_of_peers(run)
    _WITHOUT_CALL.pop(run, None)
    if not (run.subtasks.has_called_model or (has_failed and _has_failed_alone(run))):
        _look_for_leaders(run)
    followers = _possible_followers(run)
    run.subtasks.allow_retries()
    for helper in caller.helpers.copy():
        subtask = helper.subtask
        if subtask is not None and not (helper.is_private or helper.inboxes):
            # It gets its work, if any, in a way that does not show from whom.
            is_abandoned = subtask.is_abandoned or (subtask.open_calls and not subtask.turns)
            helper.is_known_shared |= not is_abandoned
    del LIVE[run]
    caller.scope = None
    while caller.queues:
        users, _ = caller.queues.popitem()
        users.had_other_givers |= caller not in users.takers
        users.givers.discard(caller)
        users.takers.discard(caller)
    if caller.child_mark not in (None, _CHILD_MARK[:]):
        blame([caller], CHILD_PROCESS)
    own = run.subtasks
    how = caller.missed or (None if own.has_called_model else caller.suspected)
    has_doubt = caller.is_uncertain or own.has_served_peer or own.has_unread_reply
    is_uncertain = bool(has_doubt or own.has_reply_of_peer or caller.missed or caller.suspected)
    if how is None:
        return Attribution(None, is_uncertain, followers)
    error = (
        f"UncapturedModelCall: The model was called {how}, so this rollout's tokens may "
        "be incomplete or another's. Call it with a Python HTTP client, from the agent's own task "
        "or thread or from a ThreadPoolExecutor, and end the tasks and threads that call it before "
        "the agent returns. If the call is not to be trained on, like a health check, "
        "make it inside a `quiesce.gym.step`, or set `allow_uncaptured` in `agent_options`."
    )
    return Attribution(error, is_uncertain, followers)


def _has_failed_alone(run: Any) -> bool:
    """Return whether a run's early failure has a cause of its own, or followed no wait."""
    outcomes = (entry.outcome for entry in run.journal.record().entries)
    if run.over or not all(
        isinstance(it, Reply) and not httpx.codes.is_error(it.status) for it in outcomes
    ):
        return True
    return not run.has_met_peers and run.subtasks.sleeps < 2


def _look_for_leaders(run: Any) -> None:
    """Mark a run that ends without a model call, and all that had a turn while it waited."""
    if not _may_have_received(run):
        return
    caller = LIVE[run]
    leaders = [it for peer, it in LIVE.copy().items() if _may_depend_on(run, peer.subtasks.root)]
    if leaders or caller.has_outlived_turn:
        caller.was_follower = True
        for each in (caller, *leaders):
            each.is_uncertain = True


def _possible_followers(run: Any) -> tuple[Caller, ...]:
    """Return the live runs that may have used a turn of this one instead of making their own."""
    followers = []
    for peer, other in _WITHOUT_CALL.copy().items():
        if peer.subtasks.root.turns:
            _WITHOUT_CALL.pop(peer, None)
        elif _may_depend_on(peer, run.subtasks.root):
            other.has_outlived_turn = True
            if _may_have_received(peer):
                followers.append(other)
    return tuple(followers)


def _may_have_received(run: Any) -> bool:
    """Return whether a run has been woken from outside, or may poll or wait in a thread."""
    own = run.subtasks
    # Every blocking agent uses a thread, and its calls or steps explain why it has taken a while.
    may_wait = own.may_wait_unseen and (own.timer_at or not run.calls_made)
    has_waited = run.transport and run.transport.conversations.has_waited_through_turn
    return bool(run.wake_ups or may_wait or has_waited or run.unrepeatable)


def _possible_services(run: Any) -> list[Subtask]:
    """Return a run's running subtasks that have turns, and may take work from other runs."""
    caller = LIVE[run]

    def has_only_own_work(subtask: Subtask) -> bool:
        inboxes = [box for each in subtask.lineage() if each.is_running for box in each.inboxes]
        return bool(inboxes) and not any(box.has_work_of_others(caller) for box in inboxes)

    running = (each for each in run.subtasks.with_turns if each.is_running)
    return [each for each in running if not (each.is_abandoned or has_only_own_work(each))]


def _judge_subtasks(run: Any, *, has_failed: bool) -> None:
    """Blame a run that ends, and its peers, for the turns of subtasks that may have served both."""
    caller = LIVE[run]

    def has_work_of_others(subtask: Subtask) -> bool:
        return any(inbox.has_work_of_others(caller) for inbox in subtask.inboxes)

    for subtask in _possible_services(run):
        caller.is_uncertain = True
        peers = {peer: other for peer, other in LIVE.copy().items() if peer is not run}
        # One that is at work, or was waited for in vain, may just be a call that lost a race.
        was_left = subtask.is_late or subtask.is_passed_over
        is_idle = not subtask.open_calls and not (subtask.kind == "job" and was_left)
        is_needed = any(_may_depend_on(peer, subtask) for peer in peers)
        if has_work_of_others(subtask) or ((is_idle or is_needed) and not has_failed):
            blame([caller], SHARED_THREAD)
            suspect(peers.values(), SHARED_THREAD)
        elif is_idle or is_needed:
            for other in peers.values():
                other.is_uncertain |= subtask.is_background
    tasks = (each for each in run.subtasks.with_turns if each.kind == "task")
    for subtask in filter(has_work_of_others, tasks):
        caller.is_uncertain = True
        for inbox in subtask.inboxes:
            suspect(inbox.givers - inbox.takers, SHARED_THREAD)


def _look_for_services_of_peers(run: Any) -> None:
    """Suspect a run that ends of having been served by a subtask of one that continues."""
    caller = LIVE[run]
    own = run.subtasks
    # A thread's queue is judged at each of its calls.
    workers = (
        worker
        for users in caller.queues.copy()
        if caller not in users.takers
        for worker in users.workers.copy()
        if worker.kind != "thread" and worker.root is not own.root
    )
    is_served = own.was_served_by_peer or any(
        worker.last_turn_began_at > own.root.id for worker in workers
    )
    if not (is_served or own.has_called_model):
        peers = (peer for peer in LIVE.copy() if peer.subtasks.with_turns and peer is not run)
        services = (each for peer in peers for each in _possible_services(peer))
        is_served = any(each.is_background and _may_depend_on(run, each) for each in services)
    if is_served:
        suspect([caller], SHARED_THREAD)


def _may_depend_on(run: Any, subtask: Subtask) -> bool:
    """Return whether a run has made no model call, while another's subtask has had a turn."""
    return not run.subtasks.has_called_model and run.subtasks.root.id < subtask.last_turn_began_at


def blame(callers: Iterable[Caller | None], how: str) -> None:
    """Fail these runs."""
    for caller in callers:
        if caller is not None and caller is not STEP:
            caller.missed = caller.missed or how


def suspect(callers: Iterable[Caller | None], how: str) -> None:
    """Mark these runs, and fail those that end without a model call of their own."""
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
    if transport is None or not transport.knows(url):
        return None
    # A checkpointed method's call to a judge is covered by its outcome, as a step's is.
    return None if environment_call() is not None and transport.is_other_host(url) else run


@contextlib.contextmanager
def acting_for(run: Any, url: httpx.URL) -> Iterator[None]:
    """Make a helper a part of its run for the duration of a recorded call."""
    helper = current_helper()
    if helper is None or helper.caller is None or run.loop.is_this_thread():
        yield
        return
    if is_generation(helper.caller, url):
        helper.has_called_model = True
    before = CURRENT.set(run)
    outer_scope = SCOPE.set(helper.caller.scope)
    try:
        yield
    finally:
        SCOPE.reset(outer_scope)
        CURRENT.reset(before)


@contextlib.contextmanager
def unrecorded_step() -> Iterator[None]:
    """Ignore the timers and the model calls of a step that is not recorded, as in a thread."""
    before = IN_UNRECORDED_STEP.get()
    IN_UNRECORDED_STEP.set(True)
    try:
        yield
    finally:
        # `reset` fails if the collector closes a coroutine elsewhere.
        IN_UNRECORDED_STEP.set(before)


def is_for_worker() -> bool:
    """Return whether the event loop makes this call for a plain thread that takes on work."""
    helper = HELPER.get()
    if helper is None or helper.is_private:
        return False
    return helper.is_known_shared or bool(helper.inboxes)


def serves_others(run: Any, subtask: Subtask) -> bool:
    """Return whether a subtask of a live run has been seen to take work from other runs."""
    lineage = [each for each in subtask.lineage() if each.is_running]
    inboxes = (inbox for each in lineage for inbox in each.inboxes)
    caller = LIVE.get(run)
    return not subtask.is_abandoned and any(box.has_work_of_others(caller) for box in inboxes)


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
    if helper is not None:
        helper.has_called_model = True
    if helper is not None and helper.is_shared:
        _note_call_of_shared_thread(helper, live)
    elif caller in live.values():
        blame([caller], RAW_CONNECTION)
    elif helper is None and CURRENT.get() is None:
        HELPER.set(Helper(None, has_called_model=True))
        _suspect_all(live, _from_here())
    elif caller is not STEP:
        _note_call_after_end(live)
    return True


def _note_call_of_shared_thread(helper: Helper, live: dict[Any, Caller]) -> None:
    how = _from_here()
    givers = [giver for inbox in helper.inboxes for giver in inbox.givers.copy()]
    had_givers = any(inbox.had_other_givers for inbox in helper.inboxes)
    if givers or had_givers or helper.caller is STEP:
        suspect(givers, how)
    else:
        _suspect_all(live, how)
    if had_givers or any(giver is not STEP for giver in givers) or not _has_steps(live):
        # What it took may have been a permit for its starter's own call.
        has_turns = helper.subtask is not None and helper.subtask.turns
        (blame if has_turns else suspect)([helper.caller], how)


def _note_call_after_end(live: dict[Any, Caller]) -> None:
    """Note a model call from a subtask whose run has ended."""
    subtask = subtasks.current()
    if subtask is not None and subtask.may_retry:
        subtask.may_retry = False
    elif subtask is None or not subtask.is_abandoned:
        _suspect_all(live, _from_here())


def _from_here() -> str:
    if hasattr(asyncio._get_running_loop(), "is_this_thread"):
        return "from a task that may work for any rollout"
    return f"from the thread {threading.current_thread().name!r}, which may work for any rollout"


def _has_steps(live: dict[Any, Caller]) -> bool:
    return any(each and each.has_steps_in_flight for each in (run.transport for run in live))


def _suspect_all(live: dict[Any, Caller], how: str) -> None:
    """Note a call of unknown origin. It fails no run if a step may be behind it."""
    for caller in live.values():
        caller.is_uncertain = True
    if not _has_steps(live):
        suspect(live.values(), how)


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


def note_result(helper: Helper | None, receiver: Caller | None) -> None:
    """Blame both runs if a helper that has called the model hands a result to another run."""
    if helper is None or helper.is_private or not helper.has_called_model:
        return
    if receiver not in (None, helper.caller):
        was_shared = helper.is_shared  # In that case this call has not become its starter's turn.
        helper.is_known_shared = True
        suspect([receiver], SHARED_THREAD)
        blame([None if was_shared else helper.caller], SHARED_THREAD)


def note_use_of_process() -> None:
    """Hold the calling run responsible for the model calls of forked processes from now on."""
    caller = current_caller()
    if caller is not None and caller.child_mark is None:
        caller.child_mark = _CHILD_MARK[:]
