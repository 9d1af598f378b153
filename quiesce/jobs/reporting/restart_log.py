"""Writes the record of a restart, and corrects it if a rollout loses turns afterwards."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from msgspec.structs import replace

from quiesce.monitoring.restarts import FILE, RestartAccount, RestoredRollout
from quiesce.participants.controller.ledger import BEGAN_AFTER, LedgerEntry
from quiesce.participants.controller.restoring import GAVE_UP, OTHER_PROMPTS
from quiesce.participants.gym.protocol import ends, wire
from quiesce.storage.disk.line_file import LineFile, open_inheriting
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger

LOST_LINES = "the restore had to leave out its newest calls, as after a use of shared state"
_REASONS = {
    GAVE_UP: "its group has started over too often",
    OTHER_PROMPTS: "its step has been given other tasks",
    wire.RAN_AGAIN: "its agent sent other requests when it ran again",
    wire.WENT_BACK: "it could only be restored to an earlier turn",
    **{str(cause): text for cause, text in ends.OUTAGES.items()},
}


def reason_of(code: str) -> str:
    """Say why a restored rollout has lost turns. A rollout that had none needs no reason."""
    return "" if code == BEGAN_AFTER else _REASONS.get(code) or wire.describe_reason(code)


class RestartLog:
    """The account of this process's restart.

    A rollout's record is final once its next run has ended, because only that run shows whether
    the agent still sends the requests that its saved turns answer.

    Attributes:
        is_restart: Whether the process has restored a snapshot.
    """

    def __init__(self) -> None:
        self.is_restart = False
        self._records: dict[str, RestoredRollout] = {}
        self._restored: dict[str, LedgerEntry] = {}  # of the records that are not final yet
        self._lost_in_run: dict[tuple[str, str], int] = {}  # calls, by rollout and cause
        self._restart: RestartAccount | None = None
        self._file: LineFile | None = None
        self._writing: asyncio.Task[None] | None = None
        self._has_news = False

    @contextlib.contextmanager
    def using_root(self, root: Path) -> Iterator[None]:
        self._file = LineFile(root / FILE, open_inheriting)
        with contextlib.closing(self._file):
            try:
                yield
            finally:
                if self._writing is not None and not self._writing.done():
                    self._writing.cancel()
                    self._sync()

    def begin(self, records: Iterable[RestoredRollout], entries: Iterable[LedgerEntry]) -> None:
        """Take what a restore has found, with the ledger as it has restored it."""
        self.is_restart = True
        self._restart = None
        self._lost_in_run = {}
        self._records = {record.id: record for record in records}
        self._restored = {it.rollout_id: it for it in entries if it.rollout_id in self._records}

    def unrestored(self) -> list[str]:
        """Return the rollouts that had sent calls, although the restored ledger lacks them."""
        return [name for name in self._records if name not in self._restored]

    def forget(self, rollout_ids: Iterable[str]) -> None:
        """Leave out rollouts whose results were delivered before the restart."""
        for name in rollout_ids:
            self._records.pop(name, None)
            self._restored.pop(name, None)

    async def publish(self, incarnation: int, step: int | None) -> RestartAccount:
        """Store and return the account. A restart that has found no rollout is not stored."""
        self._restart = RestartAccount(
            incarnation, round(time.time(), 3), step, [*self._records.values()]
        )
        if self._records and self._file is not None:
            with contextlib.suppress(OSError):  # Writing the line reports it.
                await to_daemon(self._file.open_after_last_line)
            self._append(self._restart)
            await self.flush()
        return self._restart

    async def flush(self) -> None:
        """Return once the file has all corrections so far, or writing them has failed."""
        if self._writing is not None:
            await asyncio.wait([self._writing])

    def discard(self, rollout_ids: Iterable[str], reason: str) -> None:
        """Note that these rollouts lose all their restored turns."""
        for name in rollout_ids:
            if self._restored.pop(name, None):
                self._correct(name, 0, reason)

    def note_change(self, entry: LedgerEntry) -> None:
        """Follow the ledger, so that no way of starting over goes unrecorded."""
        name = entry.rollout_id
        if (restored := self._restored.get(name)) is None:
            return
        if entry.lineage != restored.lineage or entry.reason == OTHER_PROMPTS:
            self.discard([name], reason_of(entry.reason))
        elif entry.is_closed:
            del self._restored[name]

    def note_rerun(self, rollout_ids: Iterable[str], reason: str) -> None:
        """Note that these rollouts start over, but with their logged replies."""
        for name in self._restored.keys() & rollout_ids:
            self._correct(name, self._records[name].turns_kept, reason_of(reason))

    def note_end(self, reply: wire.RunReply) -> None:
        """Count the restored turns that a rollout's next run has really used."""
        name = reply.rollout_id
        restored = self._restored.pop(name, None)
        if restored is None or reply.is_outage or reply.error_kind in (ends.CRASH, ends.TIMEOUT):
            return  # Such a run may have ended before it got to all its turns.
        runs = range(restored.attempt_index + restored.needs_row)
        earlier = {wire.capture_key(name, run) for run in runs}
        used = sum(key.partition("/")[0] in earlier for key in reply.rows)
        code = wire.RAN_AGAIN if wire.RAN_AGAIN in reply.resumptions else wire.WENT_BACK
        if used < self._records[name].turns_kept:
            self._correct(name, used, self._records[name].reason or reason_of(code))
        if (record := self._records[name]).reason:
            self._lost_in_run[name, code] = record.calls_repeated

    def accounts_for(self, rollout_id: str, cause: str, turns: int) -> bool:
        """Return whether a loss is part of this account. Ask once, before the ledger shows it."""
        if rollout_id in self._restored:
            return turns <= self._records[rollout_id].turns_kept
        return turns <= self._lost_in_run.pop((rollout_id, cause), -1)

    def _correct(self, name: str, turns_kept: int, reason: str) -> None:
        old = self._records[name]
        calls = old.calls_repeated + old.turns_kept - turns_kept
        new = replace(old, turns_kept=turns_kept, calls_repeated=calls, reason=reason)
        self._records[name] = new
        if self._restart is not None:
            self._append(replace(self._restart, rollouts=[new]))

    def _append(self, restart: RestartAccount) -> None:
        if self._file is not None:
            self._file.append(restart.line())
            self._has_news = True
            if self._writing is None or self._writing.done():
                self._writing = asyncio.create_task(self._write())

    async def _write(self) -> None:
        while self._has_news:
            self._has_news = False
            await to_daemon(self._sync)

    def _sync(self) -> None:
        assert self._file is not None
        try:
            self._file.sync()
        except OSError as error:
            logger("quiesce.job").warning(
                "Could not write %s (%s). Reports may lack this restart. No rollout is affected.",
                self._file.path,
                error,
            )
