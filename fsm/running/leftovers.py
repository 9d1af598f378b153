"""Tracks the unfinished work of earlier operations, which can block the next save."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Skip, SkipReason
from quiesce.fsm.running.operation import Operation
from quiesce.fsm.running.release import Release

log = logger("quiesce.engine")

CLOSE_WAIT_S = 10.0
PUBLISH, A_THREAD = "publish", "a thread of a participant"


class Leftovers:
    """Work that has outlived its operation, and any release that is still unconfirmed.

    An unconfirmed release is retried before the next save (S6).

    Attributes:
        running: The steps and threads that are still running, such as a publish whose outcome is
            unknown (S2), or a cut that missed its deadline and cannot be stopped (S3).
    """

    def __init__(self) -> None:
        self.running: dict[asyncio.Future[Any], str] = {}
        self._pending: Release | None = None

    def take(self, step: str, future: asyncio.Future[Any]) -> None:
        """Track work that may keep running after its step has ended. `step` is "" for a thread."""
        if step:
            log.warning("%r outlived its deadline and is left behind", step)
        self.running[future] = step or A_THREAD
        future.add_done_callback(self._untrack_finished)

    @property
    def waiting(self) -> Mapping[str, tuple[str, ...]]:
        """For each participant, the servers whose release has to be retried."""
        silent = {} if self._pending is None else self._pending.silent()
        return {name: tuple(sorted(servers)) for name, servers in silent.items()}

    def released(self, release: Release) -> Mapping[str, frozenset[str]]:
        """Remember the release if it is incomplete, and return the unconfirmed servers."""
        silent = release.silent()
        self._pending = release if silent else None
        return silent

    async def settle(self, attempt: Operation) -> None:
        """Retry a pending release, and raise `Skip` if any leftover still blocks a save (S7)."""
        running = sorted(set(self.running.values()))
        if PUBLISH in running:
            raise Skip(SkipReason.PUBLISH_UNRESOLVED)
        if running:
            raise Skip(SkipReason.PREVIOUS_CUT_RUNNING, ", ".join(running))
        if (pending := self._pending) is not None:
            await pending.one_round(attempt)
            if self.released(pending):
                raise Skip(SkipReason.RELEASE_PENDING, pending.failure().detail)

    async def end(self) -> None:
        """Wait up to `CLOSE_WAIT_S` for leftover threads, and log everything still running.

        A thread may write into a folder that is being deleted (F6.10). A stuck hook writes nothing,
        so it is not waited for.
        """
        if threads := {future for future in self.running if not isinstance(future, asyncio.Task)}:
            await asyncio.wait(threads, timeout=CLOSE_WAIT_S)
        left = [what for future, what in self.running.items() if not future.done()]
        if left := sorted(what for what in left if what != PUBLISH):  # the store logs a publish
            log.warning("closed; left running: %s", ", ".join(left))

    def _untrack_finished(self, future: asyncio.Future[Any]) -> None:
        self.running.pop(future, None)
        if not future.cancelled():
            future.exception()  # mark it as retrieved, since nothing awaits it any more
