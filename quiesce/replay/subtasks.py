"""Records which task or thread of a run makes each call, and whether the run waits for its end."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import weakref
from collections.abc import Iterator
from typing import Any, Literal

from attrs import define, field

from quiesce.replay.context import STARTING_JOB, SUBTASK, THIS_THREAD

now = itertools.count(1).__next__  # orders observations, whichever threads make them


@define(eq=False)
class Subtask:
    """The agent's own task, or a task, a pool's job or a plain thread that descends from it.

    Attributes:
        id: When it began.
        is_inline: Whether its parent uses it like a function call, as with `asyncio.to_thread`.
        is_awaited: Whether anything has waited for its end, even in vain.
        turns: How many turns it and its descendants have received.
        open_calls: How many calls of any kind they have in flight.
        call_ended_at: When the last of their calls ended.
    """

    kind: Literal["agent", "task", "job", "thread"]
    parent: Subtask | None = None
    task: weakref.ref[asyncio.Task[Any]] | None = None
    id: int = field(factory=now)
    is_inline: bool = False
    is_awaited: bool = False
    has_ended: bool = False
    turns: int = 0
    open_calls: int = 0
    call_ended_at: int = 0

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
        """Whether it is a task or a plain thread that nothing has waited for or cancelled."""
        task = self.task and self.task()
        is_left_alone = not (self.is_awaited or self.is_inline or (task and task.cancelling()))
        return self.kind in ("task", "thread") and is_left_alone

    @property
    def worker(self) -> Subtask | None:
        """The running subtask in the background that this one is or works for, if there is one."""
        return next((it for it in self.lineage() if it.is_background and it.is_running), None)

    @property
    def owner(self) -> Subtask:
        """The outermost subtask that uses this one like a function call, or else this one."""
        return next(each for each in self.lineage() if not each.is_inline)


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


class Subtasks:
    """The subtasks of one run.

    Attributes:
        with_turns: Those that have received a turn, except the agent's own task.
    """

    def __init__(self) -> None:
        self.root = Subtask("agent")
        self.with_turns: dict[Subtask, None] = {}  # The collector would track a set.
        self._submitters: dict[object, Subtask] = {}
        self._model_calls = 0
        self._open: dict[int, Subtask] = {}  # by call number

    @property
    def has_called_model(self) -> bool:
        """Whether the run has made a model call that was, or could become, a turn."""
        return self._model_calls > 0

    def executing(self) -> Subtask:
        """Return the subtask of this run on whose behalf the caller executes."""
        subtask = current() or SUBTASK.get()
        return subtask if subtask is not None and subtask.root is self.root else self.root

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
        subtask = self._open[number] = self.executing()
        self._model_calls += is_for_model
        for each in subtask.lineage():
            each.open_calls += 1

    def end_call(self, number: int, *, is_turn: bool = False, is_untrained: bool = False) -> None:
        """Note that the run has received a call's outcome, or has abandoned the call."""
        if (subtask := self._open.pop(number, None)) is None:
            return
        self._model_calls -= is_untrained
        for each in subtask.lineage():
            each.call_ended_at = now()
            each.open_calls -= 1
            each.turns += is_turn
            if is_turn and each is not self.root:
                self.with_turns[each] = None
