"""Recognizes a trainer that has skipped its weight update without saying so."""

from __future__ import annotations

import asyncio
import contextlib
from contextvars import ContextVar

# `BlockingJob` runs each call in a new asyncio task, so it names the calling thread here.
CALLER = ContextVar[object]("the caller of a job", default=None)
GRACE_S = 5.0


class SkipDetector:
    """Tells a skipped update from a late one, which a stream must wait for.

    The loop that takes the steps must itself have checkpointed the last one, which shows that the
    step is trained. And no update may ever have come from another task or thread.
    """

    def __init__(self) -> None:
        self._loop: object = None
        self._checkpointed_step: int | None = None
        self._updates_elsewhere = asyncio.Event()

    def note_step(self) -> None:
        self._loop = _caller()

    def note_checkpoint(self, step: int) -> None:
        if _caller() is self._loop:
            self._checkpointed_step = step

    def note_update(self) -> None:
        if self._loop is not None and _caller() is not self._loop:
            self._updates_elsewhere.set()

    async def has_skipped(self, step: int) -> bool:
        """Return whether no update will come for `step`. The first one may be just starting."""
        if self._checkpointed_step != step or _caller() is not self._loop:
            return False
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(GRACE_S):
                await self._updates_elsewhere.wait()
        return not self._updates_elsewhere.is_set()


def _caller() -> object:
    return CALLER.get() or asyncio.current_task()
