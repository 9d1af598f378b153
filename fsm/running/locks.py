"""Keeps operations apart, from each other and from the unfinished work of earlier ones."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from typing import Any

from quiesce.fsm.ports.outcome import Skip, SkipReason
from quiesce.fsm.running.operation import Operation
from quiesce.fsm.running.operation_steps import ParticipantRelease
from quiesce.util.logs import logger

log = logger("quiesce.engine")

CLOSE_WAIT_S = 10.0
PUBLISH, PARTICIPANT_THREAD = "publish", "a thread of a saved component"


class OperationLock:
    """A lock that raises instead of deadlocking when its owner acquires it again."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._owner: asyncio.Task[Any] | None = None

    def locked(self) -> bool:
        return self._lock.locked()

    @asynccontextmanager
    async def take(self, what: str) -> AsyncIterator[None]:
        """Hold the lock. Raises ValueError if this task already holds it."""
        task = asyncio.current_task()
        if self._owner is task:
            raise deadlock_error(what, "exclusive")
        async with self._lock:
            self._owner = task
            try:
                yield
            finally:
                self._owner = None


class HoldLock:
    """The lock that lets only one operation at a time pause the participants.

    Attributes:
        pauses: The labels of the pauses that have the lock or are waiting for it.
    """

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.pauses: list[str] = []
        self._block: object | None = None
        # Tasks inherit this variable, which matters because a block may await a task it started.
        self._begun_in = ContextVar[object]("the block of a pause")

    @asynccontextmanager
    async def for_pause(self, why: str) -> AsyncIterator[None]:
        """Hold the lock for a pause labelled `why`. Raises ValueError inside another pause."""
        self.refuse_inside("paused")
        self.pauses.append(why)
        try:
            async with self.lock:
                yield
        finally:
            self.pauses.remove(why)

    @contextmanager
    def inside(self) -> Iterator[None]:
        """Mark the trainer's block, so that `refuse_inside` can detect calls from within it."""
        self._block = object()
        self._begun_in.set(self._block)
        try:
            yield
        finally:
            self._block = None

    def refuse_inside(self, what: str) -> None:
        """Raise ValueError if the caller is in a `paused` block, or in a task started there.

        `what` names the call that would deadlock, for the error message.
        """
        if self._block is not None and self._begun_in.get(None) is self._block:
            raise deadlock_error(what, "paused")


def deadlock_error(what: str, block: str) -> ValueError:
    """Return the error for calling `what` inside `block`, where it would deadlock."""
    nests = (what, block) == ("exclusive", "paused")
    advice = "put paused() inside of exclusive()" if nests else "call it after the block"
    return ValueError(
        f"{what} inside of {block}() would wait for itself. To avoid this deadlock, {advice}"
    )


class Leftovers:
    """What earlier operations left behind: running work, and servers that may still be paused.

    An unconfirmed release is retried before the next save (S6).

    Attributes:
        running: The steps and threads that are still running, such as a publish whose outcome is
            unknown (S2), or a cut that missed its deadline and cannot be stopped (S3).
    """

    def __init__(self) -> None:
        self.running: dict[asyncio.Future[Any], str] = {}
        self._pending: ParticipantRelease | None = None

    def track(self, step: str, future: asyncio.Future[Any]) -> None:
        """Track work that may outlive its step, so that saves are skipped until the work ends.

        `step` names the step that missed its deadline, or is "" for a participant's worker thread.
        """
        if step:
            log.warning(
                "%r missed its deadline and could not be stopped. It is left running, "
                "and saves are skipped until it ends",
                step,
            )
        self.running[future] = step or PARTICIPANT_THREAD
        future.add_done_callback(self._untrack_finished)

    @property
    def waiting(self) -> Mapping[str, tuple[str, ...]]:
        """For each participant, the servers whose release has to be retried."""
        unconfirmed = {} if self._pending is None else self._pending.unconfirmed()
        return {name: tuple(sorted(servers)) for name, servers in unconfirmed.items()}

    def record_release(self, release: ParticipantRelease) -> Mapping[str, frozenset[str]]:
        """Record an attempt to resume servers, and return the unconfirmed ones by participant.

        If there are any, `release` is remembered so that it can be retried.
        """
        unconfirmed = release.unconfirmed()
        self._pending = release if unconfirmed else None
        return unconfirmed

    async def check_clear(self, attempt: Operation) -> None:
        """Raise `Skip` if an earlier operation still has work running or servers paused (S7).

        Servers that have not confirmed resuming are first told to resume once more.
        """
        running = sorted(set(self.running.values()))
        if PUBLISH in running:
            raise Skip(SkipReason.PUBLISH_UNRESOLVED)
        if running:
            raise Skip(SkipReason.PREVIOUS_CUT_RUNNING, ", ".join(running))
        if (pending := self._pending) is not None:
            await pending.one_round(attempt)
            if self.record_release(pending):
                raise Skip(SkipReason.RELEASE_PENDING, pending.failure().detail)

    async def end(self) -> None:
        """Wait up to `CLOSE_WAIT_S` for leftover threads, and log everything still running.

        Threads are awaited because they could write into a folder that is being deleted.
        Stuck asyncio tasks write nothing, so they are not awaited.
        """
        if threads := {future for future in self.running if not isinstance(future, asyncio.Task)}:
            await asyncio.wait(threads, timeout=CLOSE_WAIT_S)
        left = [what for future, what in self.running.items() if not future.done()]
        if left := sorted(what for what in left if what != PUBLISH):  # the store logs a publish
            log.warning("The engine closed while this work was still running: %s", ", ".join(left))

    def _untrack_finished(self, future: asyncio.Future[Any]) -> None:
        self.running.pop(future, None)
        if not future.cancelled():
            future.exception()  # mark it as retrieved, since nothing awaits it any more
