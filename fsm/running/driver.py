"""The locking and state that saves, pauses and restores share."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine, Iterable, Mapping
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from quiesce.fsm.ports.observer import Observer, Outcome
from quiesce.fsm.ports.outcome import Skipped
from quiesce.fsm.ports.participant import Participant, ranks
from quiesce.fsm.running import verdict
from quiesce.fsm.running.drive import Activity, Drive, preflight
from quiesce.fsm.running.held import Held
from quiesce.fsm.running.leftovers import Leftovers
from quiesce.fsm.running.opening import Opening
from quiesce.fsm.running.operation import Operation
from quiesce.fsm.running.performing import Setting
from quiesce.fsm.running.save_steps import Saving
from quiesce.fsm.running.trace import Trace
from quiesce.fsm.running.turn import Holds, Turn

OutcomeT = TypeVar("OutcomeT", bound=Outcome)


class Driver:
    """Runs one operation at a time. Set `observer`, if needed, before the first one.

    There are two locks, taken in this order. `_lock` is the right to save or restore, which
    `exclusive` holds for its whole block. `_holds` is the right to hold participants. A pause needs
    only the second, so it can run inside `exclusive` (U5).
    """

    def __init__(self, setting: Setting, participants: Iterable[Participant]) -> None:
        self._setting, self.config, self.store = setting, setting.config, setting.store
        self.participants = tuple(participants)
        ranks(self.participants)
        self.observer = Observer()
        self._last_trace: Trace | None = None
        self._lock, self._holds = Turn(), Holds()
        self._leftovers = Leftovers()
        self._drive: Drive | None = None
        self._asking: Operation | None = None  # a save in its preflight
        self._chore: asyncio.Timeout | None = None
        self._held: Held | None = None
        self._opening = Opening(self.store)
        self._handed_over = False

    async def open(self) -> None:
        """Become the store's only writer. `save` and `restore` do this for you (F6)."""
        if self._handed_over:
            raise ValueError(
                "this engine handed its restore over, and the store with it: save in the process "
                "that took over, or call restore() here to begin anew"
            )
        await self._opening.open()

    async def close(self) -> None:
        """Wait for the operation in progress, then release the store.

        It waits at most 10 s for threads that earlier saves left running, and logs those that
        remain. Rollouts that stay paused are not released, but resume when their leases expire.
        """
        async with self._turn("close"):
            if self._held is not None:
                await self._held.leave()
                self._held = None
            await self._leftovers.end()
            self.observer.closing()
            await self._opening.close()

    async def let_go(self) -> Mapping[str, frozenset[str]]:
        """End the hold of `save(then="stay_paused")` or `restore(until=...)`. Safe to repeat.

        After such a save, all rollouts resume. After such a restore, this process only stops
        renewing the leases.

        Returns:
            The servers that have not confirmed their release, as in `Saved.unreleased`.

        Raises:
            InvariantError: A bug occurred during the hold.
        """
        held = self._held
        if held is None:
            return {}
        await held.let_go()
        self._held = None
        saving = held.drive.performing
        silent: Mapping[str, frozenset[str]] = {}
        if isinstance(saving, Saving):
            silent = self._leftovers.released(saving.releasing)
        verdict.raise_bug(held.drive)
        return silent

    @property
    def handed_over(self) -> bool:
        """Whether this engine has passed its restore and the store to another process (R8)."""
        return self._handed_over

    @property
    def last_trace(self) -> Trace | None:
        """The timeline of the latest operation, even if it is still in progress."""
        return self._last_trace

    def activity(self) -> Activity | None:
        """Return what the engine is doing now, or None if it is idle."""
        if self._drive is not None and not self._drive.machine.over:
            return self._drive.activity()
        if (asking := self._asking) is not None:
            return preflight(asking, {**asking.waiting, **self._leftovers.waiting})
        return None

    @asynccontextmanager
    async def _turn(self, what: str) -> AsyncIterator[None]:
        """Hold both locks. Raises ValueError if the caller would wait for itself."""
        self._holds.refuse_inside(what)
        async with self._lock.take(what), self._holds.lock:
            yield

    async def _make_way(self) -> None:
        """End the background hold of an earlier operation, such as the first half of a restore.

        Raises:
            ValueError: Rollouts are staying paused after a save. They are not released.
        """
        if self._held is not None and not self._handed_over and not self._held.over:
            raise ValueError("rollouts stay paused since the last snapshot: call let_go() first")
        await self.let_go()
        self._handed_over = False

    @asynccontextmanager
    async def _doing_chore(self, timeout_s: float | None = None) -> AsyncIterator[asyncio.Timeout]:
        """Run work outside a table, which a save with a deadline may time out early (S15)."""
        try:
            async with asyncio.timeout(timeout_s) as self._chore:
                yield self._chore
        finally:
            self._chore = None

    async def _observed(
        self, operation: Coroutine[Any, Any, OutcomeT], *, skips: bool = True
    ) -> OutcomeT:
        """Run the operation under the observer, and end any new background hold if it raises.

        A caller that gets no outcome cannot know that it has to call `let_go` (S11, R8).

        Args:
            skips: Whether to report `Skipped` outcomes to the observer too.
        """
        held_before = self._held
        try:
            async with self.observer.watching():
                outcome = await operation
            if skips or not isinstance(outcome, Skipped):
                self.observer.ended(outcome)
        except (Exception, asyncio.CancelledError):
            if self._held is not held_before:
                await self.let_go()
            raise
        return outcome

    def _operation(self, kind: str) -> Operation:
        trace = Trace(kind, asyncio.get_running_loop().time)
        operation = Operation(kind, self.participants, trace)
        operation.lease_s = self.config.lease_s
        operation.left_behind = self._leftovers.take
        return operation

    async def _go(self, drive: Drive, until: str | None = None) -> None:
        self._drive, self._last_trace = drive, drive.operation.trace
        try:
            await drive.go(until)
        except BaseException:
            self._drive = None
            raise
