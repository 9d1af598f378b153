"""Finds each rollout's journal and sessions in a job's log, for the servers that need them.

Few starts decode or write a journal here, so the servers' code for that is imported on demand.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Container,
    Iterable,
    Iterator,
    Mapping,
)
from typing import Any

import msgspec
from attrs import evolve

from quiesce.participants.controller.ledger import LedgerEntry
from quiesce.participants.controller.logged_runs import newest_journal
from quiesce.participants.data_plane.log_lines import EXTERNAL, JOURNAL, SENT, json_line
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.plane import owner_of
from quiesce.participants.data_plane.row_index import LoggedRow, RowsDamaged, with_sources
from quiesce.participants.gym.protocol.log_keys import (
    BLOBS,
    HAS_RESULT,
    HOME,
    PROGRESS,
    SESSION,
    SLOW,
    Progress,
    SentCalls,
    SlowReason,
    journal_key,
    session_key,
    unlogged_change_key,
)
from quiesce.participants.gym.protocol.wire import RunId, RunRequest
from quiesce.participants.histories.history import History
from quiesce.participants.histories.logged_blobs import send_blobs
from quiesce.storage.journal.blobs import digests_in
from quiesce.storage.journal.journal import Journal, Resumption
from quiesce.storage.parts.shared_log import id_of
from quiesce.storage.upgrade.records import DOUBT_MARKS
from quiesce.storage.upgrade.server_parts import LogRecord

BATCH_CHARS = 1 << 20  # of the sessions that are sent to a tool together
BLOBS_IN_FLIGHT = 4  # limits the trainer's memory while many programs are recovered


class LoggedJournals:
    """The journals and tool sessions in a job's row log, which unfinished rollouts need.

    Attributes:
        lacking_changes: The histories, as rollout and lineage, whose sessions a server has loaded
            although they may lack a change.
    """

    def __init__(self, plane: LogDataPlane) -> None:
        self._plane = plane
        self.lacking_changes: set[tuple[str, int]] = set()
        self._blobs_in_flight = asyncio.Semaphore(BLOBS_IN_FLIGHT)

    @property
    def journal_keys(self) -> Container[str]:
        return self._plane.index.rows[JOURNAL]

    def key_of(self, entry: LedgerEntry) -> str | None:
        """Return the key of the newest journal of the rollout's current history, if it has one."""
        return newest_journal(entry, self.journal_keys) if entry.unfinished else None

    def has_result(self, entry: LedgerEntry) -> bool:
        """Return whether the log has a result in place of the rollout's journal."""
        return HAS_RESULT in self._tag_of(self.key_of(entry) or "")

    def _tag_of(self, key: str) -> Mapping[str, Any]:
        row = self._plane.index.rows[JOURNAL].get(key)
        return {} if row is None else row.tag

    async def add(self, records: Iterator[LogRecord], newer: Collection[str]) -> None:
        """Append the records of an old snapshot, except where the log's own lines are newer.

        Args:
            records: They are read in a thread.
            newer: The keys that the snapshot's tail has continued.
        """
        logged = frozenset(self._plane.index.rows[JOURNAL])
        skipped = frozenset(newer)
        bases: dict[str, list[str]] = {}

        def lines() -> Iterator[bytes]:
            for record in records:
                key = journal_key(record.rollout_id, record.run)
                if record.service:
                    key = session_key(record.rollout_id, record.run, record.service)
                if key in skipped or (record.is_carried and key in logged):
                    continue
                tag = {EXTERNAL: record.external, HAS_RESULT: record.is_result}
                line = json_line(
                    JOURNAL,
                    key + BLOBS if record.is_blob else key,
                    json.dumps(record.data).encode(),
                    bases.get(key, ()),
                    {name: value for name, value in tag.items() if value},
                )
                bases[key] = [id_of(line)]
                yield line

        await self._plane.import_lines(lines())

    async def history_of(self, entry: LedgerEntry) -> History | None:
        """Return an unfinished rollout's journal, unless it is a program's or is unreadable."""
        with contextlib.suppress(OSError):
            await self._plane.catch_up()
        return await self._indexed_history(entry)

    async def _indexed_history(
        self, entry: LedgerEntry, *, of_programs: bool = False
    ) -> History | None:
        with contextlib.suppress(OSError, RowsDamaged, ValueError):
            key = self.key_of(entry)
            _, lines = self._lines_of(key or "")
            is_program = any(line.summary.key != key for line in lines)  # It has a save point.
            if not lines or (is_program and not of_programs):
                return None
            from quiesce.participants.gym.saved.agents import read_logged_run
            from quiesce.participants.gym.saved.logged_results import read_logged_result

            records = list(map(json.loads, (await self._plane.journal_text(lines)).split("\n")))
            if (result := read_logged_result(records)) is None:
                record = read_logged_run(records, entry.rollout_id).record()
                return History(rollout_id=entry.rollout_id, journal=record)
            # It may have no journal, but always has its marks.
            marks = (Resumption(kind, result.reply.turns) for kind in result.reply.resumptions)
            history = History.of_reply(result.reply)
            resumptions = history.journal.resumptions or tuple(marks)
            return evolve(history, journal=evolve(history.journal, resumptions=resumptions))
        return None

    async def write(
        self, entry: LedgerEntry, run: RunId, task_digest: str, journal: Journal
    ) -> None:
        """Log the journal from which this run of a rollout is to begin."""
        from quiesce.participants.gym.saved.agents import SavedRun
        from quiesce.servers.runs.journal_log import JournalChain

        saved = SavedRun(entry.rollout_id, run, entry.lineage, task_digest, journal)
        chain = JournalChain(journal_key(entry.rollout_id, run.attempt_index))
        await self._plane.import_lines(map(chain.next_line, [saved]))

    async def is_doubtful(self, entry: LedgerEntry) -> bool:
        """Return whether an earlier release has marked an unfinished rollout's journal."""
        if SLOW in self._tag_of(self.key_of(entry) or ""):  # This release has written it.
            return False
        history = await self._indexed_history(entry)
        resumptions = history.journal.resumptions if history else ()
        return any(each.kind in DOUBT_MARKS for each in resumptions)

    async def slow_reason(self, entry: LedgerEntry) -> SlowReason | None:
        """Return why an unfinished rollout will catch up in real time, if it will."""
        tag = self._tag_of(self.key_of(entry) or "")
        if SLOW in tag:
            return SlowReason(tag[SLOW]) if tag[SLOW] else None
        history = None if HAS_RESULT in tag else await self._indexed_history(entry)
        if history is None:
            return None
        from quiesce.servers.runs.slow_restores import slow_reason

        return slow_reason(history.journal)

    async def progress_of(self, entry: LedgerEntry) -> tuple[Progress, int]:
        """Return how far an unfinished rollout's journal has got, and its open model calls.

        Those are counted only in a journal whose tag cannot tell, as in one of an earlier release.
        """
        if counts := self._tag_of(self.key_of(entry) or "").get(PROGRESS):
            return Progress(*counts), 0
        if (history := await self._indexed_history(entry, of_programs=True)) is None:
            return Progress(0, 0), 0
        progress = Progress.of(history.journal)
        calls = sum(each.call is not None for each in history.journal.entries)
        return progress, calls - progress.ended_calls

    def sent_calls(self, lost: Mapping[str, str]) -> tuple[dict[str, SentCalls], set[str]]:
        """Return each rollout's newest count of sent calls, and the rollouts with a `lost` one.

        Args:
            lost: By key, the tags of the lines that the restore has not loaded.
        """
        rows = self._plane.index.rows[JOURNAL].items()
        tags = [(key, row.summary.tag) for key, row in rows if key.endswith(f"/{SENT}")]
        newest: dict[str, SentCalls] = {}
        for key, tag in (*tags, *lost.items()):
            with contextlib.suppress(ValueError, KeyError):  # Nobody has signed a lost line.
                sent = msgspec.json.decode(tag, type=dict[str, SentCalls])[SENT]
                name = _rollout_of(key)
                newest[name] = max(sent, newest.get(name, sent))
        return newest, set(map(_rollout_of, lost)) & newest.keys()

    def keep_only(self, entries: Collection[LedgerEntry]) -> None:
        """Forget all but the newest journals and the sessions of these rollouts."""
        index = self._plane.index
        self.lacking_changes &= {(it.rollout_id, it.lineage) for it in entries}
        sessions = {session_key(it.rollout_id, it.lineage, "") for it in entries}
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
            if not is_wanted(self._tag_of(key).get(HOME) or entry.rollout_id):
                continue
            if unlogged_change_key(entry.rollout_id, entry.lineage) in self.journal_keys:
                self.lacking_changes.add((entry.rollout_id, entry.lineage))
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
        """Add its journal to a recovery. Without one, that runs from its beginning.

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
                logged = await self._plane.journal_text(others)
                if digests_in(logged.encode()):
                    async with self._blobs_in_flight:
                        logged = await send_blobs(self._plane, request, logged, send_blob)
                return evolve(request, logged=logged)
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


def _rollout_of(key: str) -> str:
    return owner_of(key.rpartition("/")[0])
