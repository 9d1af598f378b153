"""The locks that allow only one operation at a time (S8, U5)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from typing import Any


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
            raise waits_for_itself(what, "exclusive")
        async with self._lock:
            self._owner = task
            try:
                yield
            finally:
                self._owner = None


class HoldLock:
    """The lock that an operation needs to hold participants.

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
        """Raise ValueError if the caller is in a pause's block, or in a task started there."""
        if self._block is not None and self._begun_in.get(None) is self._block:
            raise waits_for_itself(what, "paused")


def waits_for_itself(what: str, block: str) -> ValueError:
    """Return the error for calling `what` inside `block`, where it would deadlock."""
    nests = (what, block) == ("exclusive", "paused")
    way_out = "put paused() inside of exclusive()" if nests else "call it after"
    return ValueError(f"{what} inside of {block}() would wait for itself: {way_out}")
