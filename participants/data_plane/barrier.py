"""The data-plane barrier, which admits either many mutations or one cut (S3).

A mutation is one complete change of rows and controller state, such as storing a row, sealing its
ledger entry and queuing its acknowledgement. A snapshot contains all of it or none of it.

The barrier belongs to one asyncio event loop. Writers in other processes do not pass through it.
They are idle during a cut because the drain step has waited for them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from attrs import define, field, frozen

from quiesce.fsm.ports.outcome import InvariantError

Task = asyncio.Task[Any]


@frozen
class CutTimes:
    """How long one snapshot waited for writers, and how long it blocked them.

    Attributes:
        waited_s: How long it waited for running mutations.
        held_s: How long the barrier was closed to new mutations, including that wait.
        delayed: How many mutations had to wait for it to end.
    """

    waited_s: float
    held_s: float
    delayed: int


class AsyncBarrier:
    """An asyncio `Barrier`: a lock for many writers (mutations) or one snapshot (a cut).

    A cut waits for running mutations, and new mutations wait for the cut. All mutations that waited
    enter before the next cut, so neither side starves. A nested mutation in the same task joins the
    outer one and is not counted again.

    Args:
        clock: The time source for measuring cuts.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._mutations = 0
        self._entered = 0  # running mutations, plus waiting ones that the end of a cut has admitted
        self._kinds: dict[Task, str] = {}
        self._cut: _Cut | None = None
        self._idle = asyncio.Event()  # set when the last mutation leaves
        self.last_cut: CutTimes | None = None

    @property
    def mutations(self) -> int:
        """How many mutations have begun, including those that failed."""
        return self._mutations

    @property
    def running(self) -> tuple[str, ...]:
        """The kinds of the running mutations, which a cut would wait for."""
        return tuple(sorted(self._kinds.values()))

    @asynccontextmanager
    async def mutation(self, kind: str) -> AsyncIterator[None]:
        """Make the block one change, which a snapshot contains completely or not at all.

        Args:
            kind: A label that `running` shows, such as "seal" or "claim".

        Raises:
            InvariantError: This task is inside a cut.
        """
        task = _current_task()
        if task in self._kinds:
            yield
            return
        if self._cut is not None and task is self._cut.task:
            raise InvariantError(
                f"Starting the mutation {kind!r} inside a cut would deadlock. This task is "
                "blocking writers for a snapshot. Make the change after its cut() block."
            )
        await self._enter()
        self._kinds[task] = kind
        self._mutations += 1
        try:
            yield
        finally:
            del self._kinds[task]
            self._leave()

    @asynccontextmanager
    async def cut(self) -> AsyncIterator[None]:
        """Block all writers during the `with` block. Add a timeout, because a writer may hang.

        Raises:
            InvariantError: Another cut is waiting or running, or this task is inside a mutation.
        """
        task = _current_task()
        if self._cut is not None:
            raise InvariantError(
                "Cannot start a cut while another cut is waiting or running. Only one snapshot "
                "at a time can block writers."
            )
        if task in self._kinds:
            kind = self._kinds[task]
            raise InvariantError(
                f"Starting a cut inside mutation {kind!r} would deadlock. A snapshot waits for "
                "all writers, so leave the mutation() block before saving."
            )
        self._cut = cut = _Cut(task)
        requested, entered = self._clock(), None
        try:
            while self._entered:
                self._idle.clear()
                await self._idle.wait()
            entered = self._clock()
            yield
        finally:
            # Count the waiting mutations as entered now, so that the next cut waits for them even
            # if it starts immediately.
            self._cut, now = None, self._clock()
            self._entered += cut.delayed
            cut.ended.set()
            waited_s = (now if entered is None else entered) - requested
            self.last_cut = CutTimes(waited_s, now - requested, cut.delayed)

    async def _enter(self) -> None:
        """Count this task as a running mutation, after waiting for any cut to end."""
        if (cut := self._cut) is None:
            self._entered += 1
            return
        cut.delayed += 1
        try:
            await cut.ended.wait()
        except asyncio.CancelledError:
            if cut.ended.is_set():  # It was already counted as entered, so undo that.
                self._leave()
            else:
                cut.delayed -= 1
            raise

    def _leave(self) -> None:
        """Count a mutation as ended, and wake a waiting snapshot if it was the last one."""
        self._entered -= 1
        if not self._entered:
            self._idle.set()


@define
class _Cut:
    """A snapshot that holds or awaits the lock. `delayed` counts the writers that it blocks."""

    task: Task
    delayed: int = 0
    ended: asyncio.Event = field(factory=asyncio.Event)


def _current_task() -> Task:
    task = asyncio.current_task()
    assert task is not None, "a coroutine always runs in a task"
    return task
