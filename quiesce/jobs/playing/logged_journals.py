"""Decides which rollouts continue from the journals that their runs have logged (F14)."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from typing import Any

from attrs import evolve

from quiesce.participants.controller.ledger import LedgerEntry, RolloutLedger
from quiesce.participants.controller.restoring import GymPart
from quiesce.participants.controller.state import Found
from quiesce.participants.controller.training_rows import keys_by_rollout
from quiesce.participants.data_plane.log_lines import JOURNAL
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.plane import owner_of
from quiesce.participants.data_plane.row_index import RowsDamaged
from quiesce.participants.gym.protocol.log_keys import (
    SESSION,
    journal_keys,
    session_key,
    unlogged_change_key,
)
from quiesce.participants.gym.protocol.wire import UNCERTAIN_SESSION, RunReply, RunRequest

BATCH_CHARS = 1 << 20  # of the sessions that are sent to a tool together


class LoggedJournals:
    """The journals and tool sessions in a job's row log, which unfinished rollouts need."""

    def __init__(self, plane: LogDataPlane) -> None:
        self._plane = plane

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
            key = session_key(entry.rollout_id, entry.lineage, service)
            if is_wanted(entry.rollout_id) and (text := await self._text_of(key)):
                if batch and len(batch) + len(text) > BATCH_CHARS:
                    yield batch
                    batch = ""
                batch += f"\n{text}" if batch else text
        if batch:
            yield batch

    async def with_journal(self, request: RunRequest, entry: LedgerEntry) -> RunRequest:
        """Add its journal to a recovery. Without one, that continues from the last snapshot."""
        with contextlib.suppress(OSError):
            await self._plane.catch_up()
        key = self.key_of(entry)
        return evolve(request, logged=await self._text_of(key)) if key else request

    async def _text_of(self, key: str) -> str:
        """Return the lines of a journal or a session, or "" if they are lost."""
        with contextlib.suppress(OSError, RowsDamaged):
            if row := self._plane.index.rows[JOURNAL].get(key):
                return await self._plane.journal_text(row)
        return ""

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
