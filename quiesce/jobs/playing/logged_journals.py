"""Decides which rollouts continue from the journals that their runs have logged (F14)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping
from typing import Any

from attrs import evolve

from quiesce.participants.controller.ledger import LedgerEntry, RolloutLedger
from quiesce.participants.controller.restoring import GymPart
from quiesce.participants.controller.state import Found
from quiesce.participants.controller.training_rows import keys_by_rollout
from quiesce.participants.data_plane.log_lines import JOURNAL
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.plane import owner_of
from quiesce.participants.data_plane.row_index import LoggedRow, RowsDamaged, with_sources
from quiesce.participants.gym.protocol.log_keys import (
    BLOBS,
    SESSION,
    journal_keys,
    session_key,
    unlogged_change_key,
)
from quiesce.participants.gym.protocol.wire import UNCERTAIN_SESSION, RunReply, RunRequest

BATCH_CHARS = 1 << 20  # of the sessions that are sent to a tool together
BLOBS_IN_FLIGHT = 4  # limits the trainer's memory while many programs are recovered


class LoggedJournals:
    """The journals and tool sessions in a job's row log, which unfinished rollouts need."""

    def __init__(self, plane: LogDataPlane) -> None:
        self._plane = plane
        self._blobs_in_flight = asyncio.Semaphore(BLOBS_IN_FLIGHT)

    def key_of(self, entry: LedgerEntry) -> str | None:
        """Return the key of the newest journal of the rollout's current history, if it has one."""
        if not entry.unfinished:
            return None
        keys = journal_keys(entry.rollout_id, entry.lineage, entry.attempt_index)
        return next(filter(self._plane.index.rows[JOURNAL].__contains__, keys), None)

    def doubt_columns(self, entry: LedgerEntry, reply: RunReply) -> dict[str, list[int]]:
        """Mark each crash of a rollout whose logged session may have lacked a change."""
        key = unlogged_change_key(entry.rollout_id, entry.lineage)
        if key not in self._plane.index.rows[JOURNAL]:
            return {}
        kinds = "restored", "recovered", UNCERTAIN_SESSION
        turns = {turn for kind in kinds for turn in reply.resumptions.get(kind, ())}
        return {f"{UNCERTAIN_SESSION}_at": sorted(turns)}

    def keep_only(self, entries: Iterable[LedgerEntry], others: Iterable[LedgerEntry] = ()) -> None:
        """Forget all but the newest journals of `entries`, and the sessions of both lists."""
        index = self._plane.index
        if not index.rows[JOURNAL]:
            return
        entries = list(entries)
        sessions = {session_key(it.rollout_id, it.lineage, "") for it in (*entries, *others)}
        for key in index.rows[JOURNAL].keys() - set(map(self.key_of, entries)):
            if key.partition(SESSION)[0] + SESSION not in sessions:
                index.pop(JOURNAL, key)

    async def sessions(
        self, entries: Iterable[LedgerEntry], service: str, is_wanted: Callable[[str], bool]
    ) -> AsyncIterator[str]:
        """Yield these rollouts' sessions in batches. Without one, a tool repeats some calls."""
        batch = ""
        with contextlib.suppress(OSError):
            await self._plane.catch_up()
        for entry in entries:
            if not is_wanted(entry.rollout_id):
                continue
            key = session_key(entry.rollout_id, entry.lineage, service)
            async for text in self._texts_of(key):
                if batch and len(batch) + len(text) > BATCH_CHARS:
                    yield batch
                    batch = ""
                batch += f"\n{text}" if batch else text
        if batch:
            yield batch

    async def with_journal(
        self, request: RunRequest, entry: LedgerEntry, send_blob: Callable[[str], Awaitable[None]]
    ) -> RunRequest:
        """Add its journal to a recovery. Without one, that continues from the last snapshot.

        The blobs that the journal needs go ahead of the request, through `send_blob`.
        """
        with contextlib.suppress(OSError):
            await self._plane.catch_up()
        blobs, others = self._lines_of(self.key_of(entry) or "")
        with contextlib.suppress(OSError, RowsDamaged):
            for blob in blobs:
                async with self._blobs_in_flight:
                    await send_blob(await self._plane.journal_text([blob]))
            if others:
                return evolve(request, logged=await self._plane.journal_text(others))
        return request

    async def _texts_of(self, key: str) -> AsyncIterator[str]:
        """Yield each blob of a session, and then its other lines, until one is lost."""
        blobs, others = self._lines_of(key)
        with contextlib.suppress(OSError, RowsDamaged):
            for blob in blobs:
                yield await self._plane.journal_text([blob])
            if others:
                yield await self._plane.journal_text(others)

    def _lines_of(self, key: str) -> tuple[list[LoggedRow], list[LoggedRow]]:
        """Return the blobs of a journal or a session, oldest first, and its other lines."""
        row = self._plane.index.rows[JOURNAL].get(key)
        lines = with_sources([row] if row else [])
        blobs = [line for line in reversed(lines) if line.summary.key.endswith(BLOBS)]
        return blobs, [line for line in lines if not line.summary.key.endswith(BLOBS)]

    def ahead_of(self, found: Found, ledger: RolloutLedger) -> list[LedgerEntry]:
        """Return the rollouts of a restored ledger whose journals may be newer than Gym's part."""
        advanced = set(found.data_plane.get("_advanced", ()))
        damaged = set(map(owner_of, found.data_plane.get("_damaged", ())))
        gym = GymPart.read(found.gym)
        known = gym.rollouts()

        def is_unsaved(entry: LedgerEntry) -> bool:
            if entry.expect == "recovery":  # No server may have received its journal yet.
                return entry.rollout_id not in gym.finished
            # Its worker was blocked during the snapshot, or lost just before it.
            return entry.server in gym.carried or entry.rollout_id not in known

        return [
            entry
            for entry in ledger.unfinished_entries()
            if (key := self.key_of(entry)) and entry.rollout_id not in damaged
            if key in advanced or is_unsaved(entry)
        ]


def as_recoveries(
    found: Found, ledger: RolloutLedger, ahead: Collection[LedgerEntry]
) -> Mapping[str, Any]:
    """Return Gym's facts for a ledger that is newer, as if every part had been carried (L17).

    The rollouts in `ahead` become recovered runs, which keep all of their capture rows.
    """
    gym = GymPart.read(found.gym)
    rows = keys_by_rollout(found.data_plane["_capture"], [entry.rollout_id for entry in ahead])
    continuations = dict(gym.continuations)
    for entry in ahead:
        name = entry.rollout_id
        # If another replica kept the older state, two servers would save the rollout.
        server = (gym.saved_run(name) or {"server": entry.server})["server"]
        run = entry.attempt_index
        continuations[name] = {"server": server, "attempt_index": run, "last_call": None}
        rows[name] = tuple(sorted({*rows[name]} - {*entry.rows}))
    return {
        "_continuations": continuations,
        "_finished": {name: part for name, part in gym.finished.items() if name not in rows},
        "_restarts": {name: reason for name, reason in gym.restarts.items() if name not in rows},
        "_rows": {**gym.rows, **rows},
        "_recover": gym.recover.union(rows),
        "_carried": {entry.server for entry in ledger.unfinished_entries()},
    }


def outdated(found: Found, ahead: Iterable[LedgerEntry]) -> list[str]:
    """Return those of these rollouts of which the servers have saved only an earlier history."""
    gym = GymPart.read(found.gym)
    return [
        entry.rollout_id
        for entry in ahead
        if (part := gym.saved_run(entry.rollout_id)) and part["attempt_index"] < entry.lineage
    ]
