"""Appends the journals of a job's runs to its row log, before anyone acts on them (F14)."""

from __future__ import annotations

import asyncio
import copy
import itertools
from collections.abc import Iterator, Sequence
from contextvars import Context
from weakref import WeakKeyDictionary, WeakSet

from quiesce.participants.data_plane.log_lines import JOURNAL, json_line
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.protocol.blob_lines import BlobLine
from quiesce.participants.gym.protocol.log_keys import PROGRESS, SLOW, Progress, journal_key
from quiesce.participants.gym.saved.agents import SavedRun
from quiesce.replay.context import LIFETIMES
from quiesce.servers.runs.rollout_states import ServerRun
from quiesce.servers.runs.saved import journal_line
from quiesce.servers.runs.slow_restores import slow_reason
from quiesce.storage.disk.appender import GroupCommit
from quiesce.storage.journal.blobs import Blobs
from quiesce.storage.journal.journal import STEP, TIME, Record
from quiesce.storage.parts.shared_log import id_of
from quiesce.util.batching import batches_of_size

EVENT_DELAY_S = 1.0  # A call usually follows sooner than this, and then one line has both.
BATCH_BYTES = 1 << 22  # limits the memory that many blobs take while they are written


class JournalChain:
    """Encodes one run's journal as lines under one key, each with what is new since the last.

    Attributes:
        record: The journal as of the last line, which has the id `last_id`.
        version: That journal's version.
    """

    def __init__(self, key: str) -> None:
        self._key = key
        self._line_count = 0
        self.record: Record | None = None
        self.version = -1
        self.last_id = ""

    def next_line(self, state: ServerRun | SavedRun) -> bytes:
        """Return the next line, which the caller must append."""
        record = state.record()
        part = record.since(self.record) if self.record else None
        number, bases = (self._line_count, [self.last_id]) if part else (0, [])
        piece = journal_line(state, part or record, number).rstrip(b"\n")
        tag = {SLOW: slow_reason(record) or "", PROGRESS: Progress.of(record)}
        line = json_line(JOURNAL, self._key, piece, bases, tag)
        self._line_count = number + 1
        self.record = record
        self.version = state.journal.version
        self.last_id = id_of(line)
        return line


def adds_only_model_call(before: Record, now: Record) -> bool:
    """Return whether the agent has only received recorded replies since, and called the model.

    A replay of `before` then makes that call too, so the log does not need it (F14.1).
    """
    return (
        len(now.entries) == len(before.entries) + 1
        and now.entries[-1].call is not None
        and now.entries[:-1] == before.entries
        and all(event.kind != TIME for event in now.events[len(before.events) :])
        and now.unrecorded == before.unrecorded
        and now.handovers == before.handovers
        and now.suspects == before.suspects
    )


def _own_endings(record: Record) -> int:
    """Return how many steps have ended, and how many calls the run has given up."""
    return sum(
        entry.abandoned + (entry.server == STEP and entry.outcome is not None)
        for entry in record.entries
    )


def _blob_lines(run: ServerRun, blobs: Blobs, digests: Sequence[str]) -> Iterator[bytes]:
    for digest in digests:
        if (text := blobs.read(digest)) is not None:
            yield BlobLine(run.rollout_id, run.lineage, text).encode(digest)


class JournalLog:
    """Writes what is new in each journal as one line, after its new blobs.

    Runs that wait together share a write.
    """

    def __init__(self, sink: LogSink) -> None:
        self._sink = sink
        self._commit = GroupCommit(self._write)
        self._logged = WeakKeyDictionary[ServerRun, JournalChain]()  # as far as they are stored
        self._lifetime: asyncio.Task[object] | None = None
        self._due = WeakSet[ServerRun]()
        self._writing_due: asyncio.Task[None] | None = None

    @property
    def _is_ending(self) -> bool:
        # A process that ends cancels all tasks. What agents do then is no part of their rollouts.
        return self._lifetime is not None and self._lifetime.cancelling() > 0

    def is_behind(self, run: ServerRun) -> bool:
        """Return whether the log lacks something that a snapshot would save of this run."""
        if run.over and run.suspended_state is None:
            return False
        logged = self._logged.get(run)
        return logged is None or logged.version != run.state_to_save().journal.version

    def lacks_only_model_call(self, run: ServerRun) -> bool:
        logged = self._record_of(run)
        return logged is not None and adds_only_model_call(logged, run.record())

    def lacks_own_work(self, run: ServerRun) -> bool:
        """Return whether the log lacks a step's outcome, or that a call has come too late."""
        logged = self._record_of(run)
        record = run.record()
        events = record.events[len(logged.events) if logged else 0 :]
        has_missed_limit = any(
            event.kind == TIME and event.issued == len(record.entries) for event in events
        )
        return has_missed_limit or _own_endings(record) > (_own_endings(logged) if logged else 0)

    def _record_of(self, run: ServerRun) -> Record | None:
        return self._logged[run].record if run in self._logged else None

    def write_soon(self, run: ServerRun) -> None:
        """Log a run's own work in the background, unless one of its calls does so first."""
        if run.over or self._is_ending:
            return
        self._due.add(run)
        if self._writing_due is None or self._writing_due.done():
            self._writing_due = asyncio.create_task(self._write_due(), context=Context())

    async def _write_due(self) -> None:
        while self._due:
            await asyncio.sleep(EVENT_DELAY_S)
            if runs := self._take_due():
                await self.write(*runs)

    def _take_due(self) -> list[ServerRun]:
        # Until its verdict, a journal says that the cancelled call has met an outage.
        runs = [run for run in self._due if not run.awaits_verdict]
        self._due.difference_update(runs)
        return [run for run in runs if not run.over and self.lacks_own_work(run)]

    async def write(self, *runs: ServerRun) -> None:
        """Return once the log has the journals of these runs."""
        if self._lifetime is None:
            self._lifetime = asyncio.create_task(asyncio.Event().wait(), context=Context())
            LIFETIMES.add(self._lifetime)
        await self._commit(runs)

    async def sync(self) -> None:
        """Return once all that the log has survives a power cut."""
        await self._sink.sync()

    async def _write(self, runs: Sequence[ServerRun]) -> None:
        if self._is_ending:
            return
        chains = {run: self._chain_of(run) for run in dict.fromkeys(runs) if self.is_behind(run)}
        lines = [chain.next_line(run.state_to_save()) for run, chain in chains.items()]
        blob_lines = [
            _blob_lines(run, blobs, blobs.take_unlogged())
            for run in chains
            if (blobs := run.journal.blobs) is not None
        ]
        for batch in batches_of_size(itertools.chain(*blob_lines, lines), len, BATCH_BYTES):
            await self._sink.append_alone(batch)
        self._logged.update(chains)

    def _chain_of(self, run: ServerRun) -> JournalChain:
        """Return a copy of the run's chain, which counts only once its next line is stored."""
        if run in self._logged:
            return copy.copy(self._logged[run])
        return JournalChain(journal_key(run.rollout_id, run.run.attempt_index))
