"""Records which task or thread of a run makes each model call, and who waits for it (W77).

Everything here is an observation of the run, and times are positions in one sequence of such
observations. A replay makes them again, so none is saved.
"""

from __future__ import annotations

import asyncio
import itertools
import weakref
from collections.abc import Iterator
from typing import Any, Literal

from attrs import define, field

from quiesce.participants.replay.context import STARTING_JOB, SUBTASK, THIS_THREAD

now = itertools.count(1).__next__


@define(eq=False)
class LateReply:
    """A turn whose reply came after a wait for one of the subtasks behind it had expired.

    Attributes:
        behind: The ids of those subtasks. The reply is read once it has passed out of them.
        starter: The subtask that started them.
    """

    expired_at: int
    behind: frozenset[int]
    starter: Subtask
    is_read: bool = False

    def note_passed_to(self, reader: int) -> None:
        # An agent that has gone on without the reply may wait for it only to clean up.
        has_gone_on = self.starter.went_on_after > min(self.behind)
        self.is_read |= reader not in self.behind and not has_gone_on


@define(eq=False)
class Subtask:
    """The agent's own task, or a task, a pool's job or a plain thread that descends from it.

    Attributes:
        id: When it began.
        turns: How many turns it and its descendants have received.
        open_calls: How many calls of any kind they have in flight.
        last_turn_began_at: When the call of their latest turn was made.
        timed_out_at: When a time limit of its own last expired.
        slept_at: When it last woke from a sleep, which may have been a wait for a descendant.
        went_on_at: When it last called the model, or started a subtask that has done so.
        went_on_after: The last of its timeouts that was followed by that.
        checked_at: When it was last found to be unfinished.
        given_up_at: When a wait for it last ended without its result.
        awaited_at: When a wait for it last began, and `awaiter` is the id of the waiting subtask.
        is_cut_off: Whether something has waited for its end in vain, so it is no service.
        may_retry: Whether its next model call may repeat one that its run's end has cut off.
        inboxes: The users of the queues from which it has taken an item.
        unsent: Its late replies since it last passed on a value.
    """

    kind: Literal["agent", "task", "job", "thread"]
    parent: Subtask | None = None
    task: weakref.ref[asyncio.Task[Any]] | None = None
    id: int = field(factory=now)
    has_ended: bool = False
    has_called: bool = False
    turns: int = 0
    open_calls: int = 0
    last_turn_began_at: int = 0
    timed_out_at: int = 0
    slept_at: int = 0
    went_on_at: int = 0
    went_on_after: int = 0
    checked_at: int = 0
    given_up_at: int = 0
    awaited_at: int = 0
    awaiter: int = 0
    is_cut_off: bool = False
    may_retry: bool = False
    inboxes: tuple[Any, ...] = ()
    late: tuple[LateReply, ...] = ()
    unsent: tuple[LateReply, ...] = ()

    def lineage(self) -> Iterator[Subtask]:
        """Yield this subtask and its ancestors, ending with the agent's own task."""
        subtask: Subtask | None = self
        while subtask is not None:
            yield subtask
            subtask = subtask.parent

    @property
    def root(self) -> Subtask:
        return [*self.lineage()][-1]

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
    def expired_at(self) -> int:
        """When a wait that may have been for this subtask last expired, or 0."""
        if (parent := self.parent) is None:
            return 0
        of_parent = max(parent.timed_out_at, 0 if self.awaited_at else parent.slept_at)
        checked_at = self.checked_at if parent.went_on_at > self.checked_at else 0
        expired_at = max(self.given_up_at, checked_at, of_parent if of_parent > self.id else 0)
        is_awaited_again = self.awaited_at > expired_at and parent.went_on_after < self.id
        return 0 if is_awaited_again else expired_at

    def note_end(self) -> None:
        self.has_ended = True
        if self.kind == "job" and self.parent is not None and not self.has_called:
            # It may have done nothing but wait on its parent's behalf.
            self.parent.timed_out_at = max(self.parent.timed_out_at, self.timed_out_at)

    def note_wait(self) -> None:
        """Note that the caller begins to wait for this subtask's end."""
        if (waiter := current() or SUBTASK.get()) is not None:
            self.awaited_at = now()
            self.awaiter = waiter.id

    def note_wait_in_vain(self) -> None:
        self.given_up_at = now()

    def cut_off(self) -> None:
        """Note that a wait for nothing but its end was given up."""
        self.is_cut_off = True
        self.note_wait_in_vain()

    def note_result_taken(self) -> None:
        """Note that the caller, or else the waiter whose callback this is, has seen it end."""
        reader = current() if self.late else None
        for reply in self.late:
            if reader is None and self.awaited_at > reply.expired_at:
                reply.note_passed_to(self.awaiter)
            elif reader is not None and reader.root is self.root:
                reply.note_passed_to(reader.id)

    def take_unsent(self) -> list[LateReply]:
        """Return the late replies that a value may carry which this subtask passes on now."""
        replies: list[LateReply] = []
        for each in self.lineage():
            replies += each.unsent
            each.unsent = ()
        return replies


def current() -> Subtask | None:
    """Return the subtask that is executing, or None in a callback or outside all runs."""
    loop = asyncio._get_running_loop()
    task: Any = loop and asyncio.current_task(loop)
    subtask: Subtask | None = getattr(task, "subtask", None)
    if subtask is not None or hasattr(loop, "is_this_thread"):
        return subtask
    if task is None:
        return _of(THIS_THREAD.job)
    # Another thread's event loop may run the tasks of any rollout.
    if (parent := SUBTASK.get() or _of(STARTING_JOB.get())) is not None:
        subtask = task.subtask = Subtask("task", parent, weakref.ref(task))
    return subtask


def _of(job: Any) -> Subtask | None:
    return None if job is None else job.subtask


def note_timeout() -> None:
    """Note that a time limit of the executing code has expired."""
    if (subtask := current()) is not None:
        subtask.timed_out_at = now()


def note_sending(channel: Any) -> None:
    """Have a queue or a future carry the late replies of the subtask that fills it."""
    if (sender := current()) is not None and (replies := sender.take_unsent()):
        _CARRIED.setdefault(channel, []).extend(replies)


def note_receiving(channel: Any) -> None:
    """Count the late replies that a queue or a future carries as read."""
    if _CARRIED and channel in _CARRIED and (reader := current()) is not None:
        for reply in _CARRIED.pop(channel, ()):
            reply.note_passed_to(reader.id)


_CARRIED = weakref.WeakKeyDictionary[Any, list[LateReply]]()


class Subtasks:
    """The subtasks of one run.

    Attributes:
        with_turns: Those that have received a turn, except the agent's own task.
        has_called_model: Whether the run has made a model call that was, or could become, a turn.
        is_woken_by_timer: Whether the run's latest event was a timer.
        has_served_peer: Whether it has passed another run a value that may be a model's reply.
        was_served_by_peer: Whether it has received such a value.
    """

    def __init__(self) -> None:
        self.root = Subtask("agent")
        self.with_turns: dict[Subtask, None] = {}
        self.is_woken_by_timer = False
        self.has_served_peer = False
        self.was_served_by_peer = False
        self._model_calls = 0
        self._open: dict[int, tuple[Subtask, int]] = {}  # by call number, with when it was made
        self._late: tuple[LateReply, ...] = ()

    @property
    def has_called_model(self) -> bool:
        return self._model_calls > 0

    @property
    def has_unread_reply(self) -> bool:
        return not all(reply.is_read for reply in self._late)

    def executing(self) -> Subtask:
        """Return the subtask of this run on whose behalf the caller executes."""
        subtask = current() or SUBTASK.get()
        return subtask if subtask is not None and subtask.root is self.root else self.root

    def begin_call(self, number: int, *, is_for_model: bool) -> None:
        subtask = self.executing()
        went_on_at = now()
        self._open[number] = subtask, went_on_at
        self._model_calls += is_for_model
        for each in subtask.lineage():
            each.has_called = True
            each.open_calls += 1
            if is_for_model:
                each.went_on_at = max(each.went_on_at, went_on_at)
                if went_on_at > each.timed_out_at:
                    each.went_on_after = each.timed_out_at
                went_on_at = each.id

    def end_call(self, number: int, *, is_turn: bool = False, is_untrained: bool = False) -> None:
        """Note that the run has received a call's outcome, or has abandoned the call."""
        if number not in self._open:
            return
        subtask, began_at = self._open.pop(number)
        self._model_calls -= is_untrained
        lineage = [*subtask.lineage()]
        for depth, each in enumerate(lineage, 1):
            each.open_calls -= 1
            if not is_turn:
                continue
            each.turns += 1
            each.last_turn_began_at = max(each.last_turn_began_at, began_at)
            if each is not self.root:
                self.with_turns[each] = None
            if expired_at := each.expired_at:
                self._note_late_reply(expired_at, lineage[:depth], lineage[depth])

    def _note_late_reply(self, expired_at: int, behind: list[Subtask], starter: Subtask) -> None:
        reply = LateReply(expired_at, frozenset(each.id for each in behind), starter)
        self._late += (reply,)
        for each in behind:
            each.late += (reply,)
            each.unsent += (reply,)

    def note_value_for(self, peer: Subtasks) -> None:
        """Note that this run completes a future of another run with a value."""
        giver = self.executing()
        is_service = any(each.is_background and each.turns for each in giver.lineage())
        # The members of a group may exchange scores, but then each has called the model itself.
        if is_service or (giver.turns and not peer.has_called_model):
            self.has_served_peer = True
            peer.was_served_by_peer = True

    def allow_retries(self) -> None:
        """Note which subtasks have a call in flight as the run ends."""
        for subtask, _ in self._open.values():
            for each in subtask.lineage():
                each.may_retry = True
