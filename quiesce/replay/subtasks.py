"""Records which task or thread of a run makes each model call, and who waits for it.

Everything here is an observation of the run, and times are positions in one sequence of such
observations. A replay makes them again, so none is saved.

Any timer may be a deadline. So a subtask's turn is in doubt if, while it was at work, a timer has
woken its starter, its waiter, or another subtask that does anything but sleep from then on.
A turn is also in doubt if its subtask was left alone, and its result was never taken.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import threading
import traceback
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from numbers import Number
from types import FrameType
from typing import Any, Literal

from attrs import define, field

from quiesce.replay.context import (
    CURRENT,
    IN_UNRECORDED_STEP,
    STARTING_JOB,
    STEP_OF,
    STEP_SLEEPS,
    SUBTASK,
    THIS_THREAD,
)
from quiesce.replay.user_code import is_users

now = itertools.count(1).__next__
# `threading.Lock` is written in C, so a wait for it has no frame and shows no wake-up.
ACQUIRE_CODES = tuple(
    kind.acquire.__code__ for kind in (asyncio.Lock, asyncio.Semaphore, threading.Semaphore)
)
_WAIT_MODULES = ("asyncio.locks", "asyncio.queues", "threading", "queue")


@define(eq=False)
class Subtask:
    """The agent's own task, or a task, a pool's job or a plain thread that descends from it.

    Attributes:
        id: When it began.
        is_inline: Whether only its parent can wait for it, as for `asyncio.to_thread`.
        is_awaited_at_once: Whether its parent began to await this task before its first step.
        turns: How many turns it and its descendants have received.
        open_calls: How many calls of any kind they have in flight.
        call_ended_at: When the last of their calls ended.
        last_turn_began_at: When the call of their latest turn was made.
        timed_out_at: When a time limit of its own last expired.
        timer_at: When a timer of any kind last woke it.
        acted_on: Its `timer_at` when it or a descendant last made a call, woke another or ended.
        sleepers: For the agent's own task, all others that a timer has woken.
        assigned_at: When its parent queued the item that it last took, if it was idle then.
        had_callbacks: In a thread's own loop, whether anything has waited for its task.
        checked_at: When it was last found to be unfinished.
        awaited_at: When a wait for it last began.
        waiter: The last subtask other than its parent that has waited for it.
        needs_taker: Whether a wait for it may expire unseen, as that for a thread may.
        is_unread: Whether it got a turn while nothing waited for it, and none has taken its result.
        is_cut_off: Whether a wait for nothing but its end was given up, so it is no service.
        may_retry: Whether its next model call may repeat one that its run's end has cut off.
        inboxes: The users of the queues from which it has taken an item.
        unpassed: Those of a task's inboxes whose items it has not yet passed to its parent.
    """

    kind: Literal["agent", "task", "job", "thread"]
    parent: Subtask | None = None
    task: weakref.ref[asyncio.Task[Any]] | None = None
    id: int = field(factory=now)
    is_inline: bool = False
    is_awaited_at_once: bool = False
    has_ended: bool = False
    has_called: bool = False
    turns: int = 0
    open_calls: int = 0
    call_ended_at: int = 0
    last_turn_began_at: int = 0
    timed_out_at: int = 0
    timer_at: int = 0
    acted_on: int = 0
    sleepers: dict[Subtask, None] = field(factory=dict)  # The collector would track a set.
    assigned_at: int = 0
    had_callbacks: bool = False
    checked_at: int = 0
    awaited_at: int = 0
    waiter: Subtask | None = None
    needs_taker: bool = False
    is_unread: bool = False
    is_cut_off: bool = False
    may_retry: bool = False
    inboxes: tuple[Any, ...] = ()
    unpassed: tuple[Any, ...] = ()

    def lineage(self) -> Iterator[Subtask]:
        """Yield this subtask and its ancestors, ending with the agent's own task."""
        subtask: Subtask | None = self
        while subtask is not None:
            yield subtask
            subtask = subtask.parent

    @property
    def root(self) -> Subtask:
        subtask = self
        while subtask.parent is not None:
            subtask = subtask.parent
        return subtask

    @property
    def is_running(self) -> bool:
        if self.task is None:
            return not self.has_ended
        task = self.task()
        return task is not None and not task.done()

    @property
    def is_background(self) -> bool:
        """Whether it is a task or a plain thread for whose end nothing has waited."""
        return self.kind in ("task", "thread") and not self.awaited_at

    @property
    def is_abandoned(self) -> bool:
        """Whether it is, or is working for, something that its run has cut off."""
        for each in self.lineage():
            task = each.task and each.task()
            if each.is_running and (each.is_cut_off or (task and task.cancelling())):
                return True
            if each.kind == "thread" and each.is_background and not each.open_calls:
                break
        return False

    @property
    def began_at(self) -> int:
        """When it was started, or given its current item of work."""
        return max(self.id, self.assigned_at)

    @property
    def is_late(self) -> bool:
        """Whether it was cut off, or a timer has woken its starter or waiter during its work."""
        waiters = filter(None, (self.parent, self.waiter))
        return self.is_cut_off or any(each.timer_at > self.began_at for each in waiters)

    @property
    def is_passed_over(self) -> bool:
        """Whether it was found to be unfinished, and nothing has waited for it since."""
        return self.checked_at > self.awaited_at

    @property
    def owner(self) -> Subtask:
        """The outermost subtask that uses this one like a function call, or else this one."""
        for each in self.lineage():
            if each.is_cut_off or not (each.is_inline or each.is_awaited_at_once):
                break
        return each

    def note_timer(self) -> None:
        """Note that a timer wakes this subtask. What a step waits for is declared to be work."""
        if STEP_OF.get() is None and not IN_UNRECORDED_STEP.get():
            self.timer_at = now()
            if self.parent is not None:
                self.root.sleepers[self] = None

    def note_timeout(self) -> None:
        self.timed_out_at = now()
        self.note_timer()

    def note_action(self) -> None:
        """Note that it makes a call, wakes another subtask or ends, as no silent heartbeat does."""
        for each in self.lineage():
            each.acted_on = each.timer_at

    def note_end(self) -> None:
        self.has_ended = True
        self.note_action()
        if self.kind == "job" and self.parent is not None and not self.has_called:
            # It may have done nothing but wait on its parent's behalf.
            self.parent.timed_out_at = max(self.parent.timed_out_at, self.timed_out_at)

    def note_wait(self) -> None:
        """Note that the caller begins to wait for this subtask's end."""
        if (waiter := current() or SUBTASK.get()) is not None:
            self.awaited_at = now()
            self.is_unread = False
            if waiter is not self.parent:
                self.waiter = waiter

    def add_inbox(self, users: Any) -> None:
        if self.parent is not None and users not in self.inboxes:
            self.inboxes += (users,)
            users.workers.add(self)

    def note_wait_in_vain(self) -> None:
        self.checked_at = now()

    def note_result_taken(self) -> None:
        # A callback may take the result only to log an error.
        if self.is_unread and (current() is not None or not self.is_passed_over):
            self.is_unread = False


def current() -> Subtask | None:
    """Return the subtask that is executing, or None in a callback or outside all runs."""
    loop = asyncio._get_running_loop()
    task: Any = loop and asyncio.current_task(loop)
    subtask: Subtask | None = getattr(task, "subtask", None)
    if subtask is not None or hasattr(loop, "is_this_thread"):
        return subtask
    return _of(THIS_THREAD.job) if task is None else of_threads_task(task)


def of_threads_task(task: Any) -> Subtask | None:
    """Return the subtask for a task of another thread's event loop, from within its context."""
    subtask: Subtask | None = getattr(task, "subtask", None)
    if subtask is not None:
        return subtask
    # That loop may run the tasks of any rollout. The context also names older ancestors.
    starters = filter(None, (SUBTASK.get(), _of(STARTING_JOB.get())))
    if (parent := max(starters, key=lambda each: each.id, default=None)) is not None:
        subtask = task.subtask = Subtask("task", parent, weakref.ref(task))
    return subtask


def _of(job: Any) -> Subtask | None:
    return None if job is None else job.subtask


def note_timeout() -> None:
    """Note that a time limit of the executing code has expired."""
    note_timer_of_step(is_limit=True)
    if (subtask := current()) is not None:
        subtask.note_timeout()
    if (run := CURRENT.get()) is not None:
        run.subtasks.note_wait_expired(subtask, is_limit=True)


def note_timer_of_step(*, is_limit: bool) -> None:
    """Note if a step is executing, and may give up a wait. Its first sleep is taken to be work."""
    if (run := STEP_OF.get()) is not None:
        sleeps = STEP_SLEEPS.get()
        if is_limit or (sleeps is not None and next(sleeps)):
            run.subtasks.has_waited_in_step = True


def note_wait_of_step(frame: FrameType, is_open: Callable[[], bool]) -> None:
    """Note if a step's own code begins to wait in memory. Libraries also wait so for their I/O."""
    run = STEP_OF.get()
    if run is not None and run.subtasks.permits is not None and is_acquiring(frame):
        run.subtasks.permits.append(is_open)
    # A finished member holds no lock or permit.
    if run is None or not run.has_absent_peers or is_acquiring(frame):
        return
    while frame.f_back and frame.f_globals.get("__name__") in _WAIT_MODULES:
        frame = frame.f_back
    if is_users(frame):
        run.subtasks.step_waits = (*(each for each in run.subtasks.step_waits if each()), is_open)


def note_sleep() -> None:
    """Note that a blocking sleep of the executing code has ended."""
    note_timer_of_step(is_limit=False)
    if (subtask := current()) is not None:
        subtask.note_timer()
    if (run := CURRENT.get()) is not None:
        run.subtasks.timer_at = now()
        run.subtasks.note_wait_expired(subtask, is_limit=False)


def note_waking() -> None:
    """Note that the executing code wakes another subtask."""
    if (subtask := current()) is not None:
        subtask.note_action()


def note_sending(channel: Any) -> None:
    """Have a queue or a future carry the unread turns of the subtask that fills it."""
    if (sender := current()) is not None:
        sender.note_action()
        for each in sender.lineage():
            if each.is_unread:
                _CARRIED.setdefault(channel, {})[each] = each.turns


def note_receiving(channel: Any) -> None:
    """Count the turns that a queue or a future carries as read, once they leave their subtask."""
    if _CARRIED and channel in _CARRIED and (reader := current()) is not None:
        for sender, turns in _CARRIED.pop(channel, {}).copy().items():
            if turns == sender.turns and sender not in reader.lineage():
                sender.is_unread = False


_CARRIED = weakref.WeakKeyDictionary[Any, dict[Subtask, int]]()


def note_receiver(wait: Any) -> None:
    """Note on a new future, event or waiter's lock which run has created it, and when."""
    if (run := CURRENT.get()) is not None:
        wait.quiesce_since = now()
        wait.quiesce_receiver = run.subtasks
        lineage = run.subtasks.executing().lineage()
        wait.quiesce_in_background = any(each.is_background for each in lineage)


def is_acquiring(frame: FrameType, task: asyncio.Task[Any] | None = None) -> bool:
    """Return whether this frame, or this suspended task, waits for a lock or a semaphore."""
    awaited: Any = task and task.get_coro()
    while hasattr(awaited, "cr_code"):
        if awaited.cr_code in ACQUIRE_CODES:
            return True
        awaited = awaited.cr_await
    return any(each.f_code in ACQUIRE_CODES for each, _ in traceback.walk_stack(frame))


def note_answer(waits: Iterable[Any], value: Any = None) -> None:
    """Note that the caller ends these waits, during which it may have called the model for them."""
    if (run := CURRENT.get()) is None:
        return
    own = run.subtasks
    for wait in tuple(waits):
        peer = getattr(wait, "quiesce_receiver", own)
        if peer is own or own.executing().last_turn_began_at < wait.quiesce_since:
            continue
        if own.has_several_conversations or not (peer.has_called_model and _is_scores(value)):
            own.has_served_peer = True
            peer.has_reply_of_peer = True
            peer.was_served_by_peer |= not hasattr(wait, "quiesce_only_marks")


def _is_scores(value: Any, depth: int = 4) -> bool:
    """Return whether a value holds only numbers, apart from the keys of mappings."""
    if depth and isinstance(value, Mapping | list | tuple):
        items = value.values() if isinstance(value, Mapping) else value
        return all(_is_scores(item, depth - 1) for item in tuple(items))
    is_array = getattr(getattr(value, "dtype", None), "kind", None) == "f"
    return value is None or isinstance(value, Number) or is_array


class Subtasks:
    """The subtasks of one run.

    Attributes:
        with_turns: Those that have received a turn, except the agent's own task.
        has_called_model: Whether the run has made a model call that was, or could become, a turn.
        has_served_peer: Whether it has passed another run a value that may be a model's reply.
        has_reply_of_peer: Whether it has received such a value.
        was_served_by_peer: Whether that counts as a call of unknown origin, which may fail it.
        has_several_conversations: Whether a model call after its first has continued none of its
            own turns. Such a call may be another run's.
        may_wait_unseen: Whether it has slept or used a thread, where no wake-up shows a wait.
        has_waited_in_step: Whether one of its steps has polled, or met a time limit.
        step_waits: After a crash, a function for each wait of a step that says whether it is open.
        on_wait_expired: Called in any thread, with the arguments of `note_wait_expired`.
        timer_at: When a timer or a sleep last ended in any of them.
        permits: For an evaluation in a pause, such a function for each wait for a lock or permit.
        last_permit: Its last wait for a semaphore or an asyncio lock, for as long as that lasts.
    """

    has_reply_of_peer = False
    has_several_conversations = False
    may_wait_unseen = False
    sleeps = 0
    has_waited_in_step = False
    step_waits: tuple[Callable[[], bool], ...] = ()
    on_wait_expired: Callable[..., None] | None = None
    timer_at = 0
    permits: list[Callable[[], bool]] | None = None
    last_permit: weakref.ref[Any] | None = None

    def __init__(self) -> None:
        self.root = Subtask("agent")
        self.with_turns: dict[Subtask, None] = {}
        self._submitters: dict[object, Subtask] = {}
        self.has_served_peer = False
        self.was_served_by_peer = False
        self._model_calls = 0
        self._open: dict[int, tuple[Subtask, int]] = {}  # by call number, with when it was made
        self._has_late_turn = False
        # The subtasks that a timer woke before another's turn, with when that one had begun.
        self._suspects: dict[Subtask, int] = {}

    @property
    def has_called_model(self) -> bool:
        return self._model_calls > 0

    @property
    def has_unread_reply(self) -> bool:
        has_moved_on = any(each.acted_on > since for each, since in self._suspects.items())
        is_unread = any(each.is_unread for each in self.with_turns)
        return self._has_late_turn or has_moved_on or is_unread

    def executing(self) -> Subtask:
        """Return the subtask of this run on whose behalf the caller executes."""
        subtask = current() or SUBTASK.get()
        return subtask if subtask is not None and subtask.root is self.root else self.root

    def note_wait_expired(self, waiter: Subtask | None, *, is_limit: bool) -> None:
        """Note that a sleep or a time limit has ended."""
        self.sleeps += not is_limit
        if (notify := self.on_wait_expired) is not None:
            notify(waiter, is_limit=is_limit)

    @contextlib.contextmanager
    def submitting(self) -> Iterator[None]:
        """Count the executing subtask as calling, while its call is on the way to the loop."""
        token = object()
        self._submitters[token] = self.executing()
        try:
            yield
        finally:
            del self._submitters[token]

    def is_calling(self, subtask: Subtask) -> bool:
        """Return whether a subtask or a descendant has a call in flight, or on its way there."""
        submitters = self._submitters.copy().values()
        return bool(subtask.open_calls) or any(subtask in each.lineage() for each in submitters)

    def begin_call(self, number: int, *, is_for_model: bool) -> None:
        subtask = self.executing()
        subtask.note_action()
        self._open[number] = subtask, now()
        self._model_calls += is_for_model
        for each in subtask.lineage():
            each.has_called = True
            each.open_calls += 1

    def end_call(self, number: int, *, is_turn: bool = False, is_untrained: bool = False) -> None:
        """Note that the run has received a call's outcome, or has abandoned the call."""
        if number not in self._open:
            return
        subtask, began_at = self._open.pop(number)
        self._model_calls -= is_untrained
        for each in subtask.lineage():
            each.call_ended_at = now()
            each.open_calls -= 1
            if not is_turn:
                continue
            each.turns += 1
            each.last_turn_began_at = max(each.last_turn_began_at, began_at)
            if each is not self.root:
                self.with_turns[each] = None
                self._note_timers_before_turn(each)
                each.is_unread = each.is_passed_over or (each.needs_taker and not each.awaited_at)

    def _note_timers_before_turn(self, subtask: Subtask) -> None:
        self._has_late_turn |= subtask.is_late
        if subtask.is_inline:  # To all others, this is a call of its parent.
            return
        since = subtask.began_at
        for other in self.root.sleepers.copy():
            if other.timer_at > since and subtask not in other.lineage():
                self._suspects[other] = min(since, self._suspects.get(other, since))

    def note_value_for(self, peer: Subtasks) -> None:
        """Note that this run completes a future of another run with a value."""
        giver = self.executing()
        is_service = any(
            each.is_background or (each.waiter is not None and each.waiter.root is peer.root)
            for each in giver.lineage()
            if each.turns
        )
        # The members of a group may exchange scores, but then each has called the model itself.
        if is_service or (giver.turns and not peer.has_called_model):
            self.has_served_peer = True
            peer.was_served_by_peer = True

    def allow_retries(self) -> None:
        """Note which subtasks have a call in flight as the run ends."""
        for subtask, _ in self._open.values():
            for each in subtask.lineage():
                each.may_retry = True
