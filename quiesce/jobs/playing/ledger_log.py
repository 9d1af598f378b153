"""Appends the changes of a controller's state to the job's row log (F14)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence

import msgspec

from quiesce.fsm.ports.outcome import (
    Aborted,
    InvariantError,
    Saved,
    Skipped,
    SkipReason,
    Unresolved,
)
from quiesce.fsm.ports.participant import Outcome
from quiesce.fsm.running.timing import now_s
from quiesce.participants.controller import bookkeeping
from quiesce.participants.controller.controller import RlController
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.log_tail import LedgerChange
from quiesce.participants.gym.client.client import cancel_all
from quiesce.storage.disk.appender import GroupCommit
from quiesce.util import strict
from quiesce.util.daemons import to_daemon

# Nobody waits for most changes, so they are collected for at least this long. A kill can then
# cost a rollout its result, which a replay of its journal gives again.
COLLECT_S = 0.1
# A line compares the records of all rollouts, so a large job has a longer interval between lines.
INTERVAL_PER_ROLLOUT_S = 20e-6


class QueueingBarrier(AsyncBarrier):
    """A barrier whose cuts wait for each other, because saves and the log both make them."""

    def __init__(self) -> None:
        super().__init__()
        self._turn = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def cut(self) -> AsyncIterator[None]:
        async with self._turn, super().cut():
            yield


class LedgerLog:
    """Logs how the records that a snapshot would save differ from those that it logged last."""

    def __init__(self, rl: RlController, plane: LogDataPlane) -> None:
        self._rl = rl
        self._plane = plane
        self._tail = plane.tail
        self._commit = GroupCommit[None](self._write)
        self._last: bookkeeping.Linked | None = None
        self._due_s = 0.0
        self._number = 0
        self._published = 0
        self._announced = 0  # the last value of `_published` that a change has had
        self._unwritten: list[bytes] = []

    async def flush(self) -> None:
        """Return once the log has the controller's present state. Call it outside a mutation."""
        if (wait_s := self._due_s - now_s()) > COLLECT_S:
            await asyncio.sleep(wait_s)
        await self._commit(())

    async def sync(self) -> None:
        """Like `flush`, but at once, for a caller whose next action outlives a power cut."""
        await self._commit(())
        await self._plane.sync()

    def note_cut(self) -> None:
        """Make a snapshot's records a change of their own, so that later ones build on them."""
        self._add(even_if_equal=True)
        self._tail.cut_change = self._number

    def note_outcome(self, outcome: Outcome) -> None:
        """Move the beginning of the tail to each snapshot that is published."""
        if isinstance(outcome, Saved):
            self._published = self._tail.cut_change
            self._tail.release_before_cut()
            self._rl.bell.notify()
        if isinstance(outcome, Skipped) and outcome.reason is SkipReason.NOTHING_CHANGED:
            self._tail.needs_snapshot.clear()
        if isinstance(outcome, Saved | Skipped | Aborted | Unresolved):
            is_idle = isinstance(outcome, Skipped) and outcome.reason == SkipReason.NOTHING_CHANGED
            self._tail.is_saved = isinstance(outcome, Saved) or is_idle

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Log all changes in the background while the block runs."""
        following = asyncio.create_task(self._follow())
        try:
            yield
        finally:
            await cancel_all([following])

    async def _follow(self) -> None:
        has_old_log = True
        while True:
            changed = self._rl.bell.next_event()
            with contextlib.suppress(InvariantError, ValueError):  # The next save reports it.
                await self.flush()
            if has_old_log and self._published:
                has_old_log = False
                await to_daemon(self._plane.reader.remove_other_logs)
            await changed.wait()
            await asyncio.sleep(COLLECT_S)

    async def _write(self, _: Sequence[None]) -> None:
        async with self._rl.barrier.cut():
            self._add(even_if_equal=self._announced != self._published)
        lines, self._unwritten = self._unwritten, []
        if lines:
            await self._plane.append(lines)

    def _add(self, *, even_if_equal: bool) -> None:
        lists = bookkeeping.freeze(self._rl.state().records)
        self._due_s = now_s() + INTERVAL_PER_ROLLOUT_S * len(lists["ledger"])
        versions = bookkeeping.linked(lists)
        # No snapshot precedes the first change, so no restore needs its records.
        difference = bookkeeping.difference(self._last or versions, versions)
        if difference or even_if_equal:
            change = LedgerChange(
                number=self._number + 1,
                incarnation=self._rl.incarnation,
                trained_step=self._rl.step,
                published=self._published,
                records=msgspec.Raw(strict.encoded(difference, "the controller's state").encode()),
            )
            self._unwritten.append(change.line())
            self._number = change.number
            self._announced = change.published
        self._last = versions
