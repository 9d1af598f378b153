"""Saves the row log as links to its segments and an index, without reading a row (F12)."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, cast

import msgspec

from quiesce.fsm.ports.outcome import Skip, SkipReason, SnapshotRejected
from quiesce.fsm.ports.participant import Attempt, Facts, Pause, Restore
from quiesce.fsm.ports.store import Fence, RestoredRecords
from quiesce.participants.data_plane.log_lines import (
    EXTERNAL,
    JOURNAL,
    SHARED_STATE,
    LineEncoder,
    head_of,
    index_name,
)
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.log_tail import (
    END_FACT,
    SavedTail,
    TailStart,
    calls_after,
)
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.participant import (
    PARTITIONS,
    DataPlanePart,
    Listing,
    check_training_rows,
    snapshot_id,
)
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Tag
from quiesce.participants.data_plane.records import ChunkReferences, RowBackup, SavedRows
from quiesce.participants.data_plane.row_index import LoggedRow
from quiesce.storage.folder.draft import FolderPart
from quiesce.storage.parts.part import SavedFolder
from quiesce.storage.parts.shared_log import TAIL_FACT, LogPosition, LogSegment
from quiesce.util.daemons import to_daemon

DISK_TIMEOUT_S = 60.0

Index = Mapping[str, Mapping[str, str]]  # each row's line, by partition and key


class LogPart(DataPlanePart):
    """The participant of a `LogDataPlane`. It needs a `FolderStore` or a `BucketStore`.

    A save reports the fact `tail`. A restore also reports `_ledger_changes`, as `_advanced` the
    journals that the tail continues, `_shared_state_users` and `_damaged_journals` (F14).

    Attributes:
        has_tail: Whether a restore continues past the snapshot. If all rollouts may change shared
            state, they must return to it.
        is_copied_in_saves: Whether a save also copies rows that the log lacks.
    """

    has_tail = True
    is_copied_in_saves = False
    plane: LogDataPlane

    def __init__(self, plane: LogDataPlane) -> None:
        super().__init__(plane)
        self._encoders = defaultdict[str, LineEncoder](LineEncoder)
        self._damaged_journals = 0
        self._tail_keys: Mapping[str, set[str]] = {}  # by partition, in the last restore
        self._last_cut: Fence | None = None
        self._failed_cuts = 0
        self._later_turns: dict[str, int] = {}  # tokens by key, of the turns after the snapshot
        self._later_sent: dict[str, str] = {}  # likewise, the tags that count sent calls
        self._replaced: dict[str, list[LoggedRow]] = {}  # the rows that a rollback puts back
        # The keys since the last part that was completely written, even if its save then failed.
        self._changed = {partition: set[str]() for partition in PARTITIONS}

    async def preflight(self, attempt: Attempt) -> None:
        if not isinstance(attempt, Pause):
            await self.check_health()

    async def check_health(self) -> None:
        """Raise `Skip` if rows cannot be written. Turns wait for that, so only saves stop a job."""
        writer = self.plane.writer
        try:
            async with asyncio.timeout(DISK_TIMEOUT_S):
                if await to_daemon(writer.is_disk_full):
                    raise Skip(SkipReason.NO_ROOM, f"the disk of {writer.folder} is full")
        except TimeoutError:
            raise Skip(SkipReason.NO_ROOM, f"the disk of {writer.folder} hangs") from None

    async def precopy(self, attempt: Attempt) -> None:
        """Index the new lines, and compact the log unless the save has a deadline."""
        if self._last_cut is not None:
            self._failed_cuts = 0 if self._last_cut == attempt.last_saved else self._failed_cuts + 1
            self._last_cut = None
            # A damaged segment fails every upload. Finding it takes long, so the checks get rarer.
            if self._failed_cuts.bit_count() == 1:
                for segment in self.plane.index.segments:
                    segment.is_suspect = True
        await self.plane.catch_up()
        if attempt.answer_timeout_s is None:
            await asyncio.wait([self.plane.compact()])

    async def cut(self, attempt: Attempt) -> Facts:
        """Copy the index. It is checked and written once rollouts have resumed."""
        self._last_cut = attempt.fence
        await self.plane.catch_up()
        index = {partition: self.plane.index.ids[partition].copy() for partition in PARTITIONS}
        segments = set(self.plane.index.segments)
        journals = list(self.plane.index.ids[JOURNAL].values())
        self.plane.index.take_changes(JOURNAL)
        tail = {END_FACT: msgspec.to_builtins(self.plane.end)}
        external = self.plane.external_states()
        rows = self.plane.index.rows[JOURNAL].items()
        shared_keys = (key for key, row in rows if SHARED_STATE in row.tag)
        start = self.plane.tail.cut(self.plane.end, self.plane.index.live_bytes, shared_keys)
        if self.has_tail:
            tail[TAIL_FACT] = msgspec.to_builtins(start)
        for partition, keys in self._changed.items():
            keys.update(self.plane.index.take_changes(partition))
        changed = {partition: dict.fromkeys(keys) for partition, keys in self._changed.items()}

        async def write() -> Facts:
            check_training_rows(attempt, index[TRAIN])
            async with attempt.part() as part:
                writer = cast("FolderPart", part)
                await attempt.in_thread(partial(self._write_log, writer, index, changed, segments))
                await attempt.in_thread(partial(_write_journals, writer, journals, external))
            self._changed = {partition: set() for partition in PARTITIONS}
            return {}

        counts = {f"{partition}_rows": len(rows) for partition, rows in index.items()}
        return {**counts, **tail, "half_born": [], **await attempt.after_release(write)}

    def _write_log(
        self,
        part: FolderPart,
        index: Index,
        changed: Mapping[str, dict[str, None]],
        segments: set[LogSegment],
    ) -> None:
        for partition, rows in index.items():
            restored = self._restored.pop(partition, None)
            dirty_keys = None if restored else changed[partition]
            stale, write = part.keyed(index_name(partition), rows, restored, dirty_keys)
            for key in stale:
                write(key, [key, rows[key]])
        for segment in sorted(segments, key=attrgetter("file.path")):
            self.plane.reader.link_into(part, segment)

    async def fence(self, restore: Restore) -> None:
        with contextlib.suppress(KeyError, msgspec.ValidationError):
            facts = restore.snapshot.facts if restore.snapshot else {}
            end = msgspec.convert(facts[self.name][END_FACT], LogPosition)
            count = partial(calls_after, self.plane.writer.folder, end)
            turns, sent = await restore.in_thread(count)
            self._later_turns |= turns  # A second try finds no log.
            self._later_sent |= sent
        start = self._tail_start(restore)
        needed = start.position.name if start else ""
        await restore.in_thread(partial(self.plane.reader.remove_other_logs, but=needed))

    def _tail_start(self, restore: Restore) -> TailStart | None:
        facts = restore.snapshot.facts.get(self.name, {}) if restore.snapshot else {}
        try:
            return msgspec.convert(facts[TAIL_FACT], TailStart) if TAIL_FACT in facts else None
        except msgspec.ValidationError as error:
            raise SnapshotRejected(snapshot_id(restore), self.name, str(error)) from error

    async def restore(self, restore: Restore) -> Facts:
        """Load the rows.

        `_lost_turns` has the tokens of each logged turn that they lack, and `_lost_sent` the tag of
        each count of sent calls that they lack.
        """
        facts = await self._restore_rows(restore)
        rows = self.plane.index.rows[CAPTURE]
        lost = [tokens for key, tokens in self._later_turns.items() if key not in rows]
        loaded = self._tail_keys.get(JOURNAL, set()) & self.plane.index.rows[JOURNAL].keys()
        tags = {key: self.plane.index.rows[JOURNAL][key].summary.tag for key in loaded}
        return {
            **facts,
            "_lost_turns": lost,
            "_lost_sent": {key: it for key, it in self._later_sent.items() if it != tags.get(key)},
            "_damaged_journals": self._damaged_journals,
        }

    async def _restore_rows(self, restore: Restore) -> Facts:
        """Load the snapshot's rows, and then those of its tail."""
        self._replaced = {JOURNAL: [*self.plane.index.rows[JOURNAL].values()]}
        await self.plane.clear(JOURNAL, self.plane.index.rows[JOURNAL])
        self._damaged_journals = 0
        self._tail_keys = {}
        facts = await super().restore(restore)
        start = self._tail_start(restore)
        if start is None:
            return facts
        # A job that restores while it runs goes back on purpose.
        if start.position.name == self.plane.writer.name:
            return {**facts, "_ledger_changes": []}
        return {**facts, **await self._load_tail(restore, start, facts.get("_damaged", ()))}

    async def _load_tail(self, restore: Restore, start: TailStart, damaged: Iterable[str]) -> Facts:
        """Copy the tail's rows and journals into this job's log, and return the new facts."""
        snapshot = restore.snapshot
        assert snapshot is not None
        step = snapshot.anchor.step if snapshot.anchor else None
        folder = self.plane.writer.folder
        tail = await restore.in_thread(
            partial(SavedTail, folder, start, snapshot.fence.incarnation, step, self.plane.root_key)
        )
        keys = defaultdict[str, set[str]](set)

        def lines() -> Iterator[bytes]:
            for line_id, content in tail.lines():
                head = head_of(content)
                keys[head.partition].add(head.summary.key)
                yield b"%b %b" % (line_id.encode(), content)

        await self.plane.import_lines(lines())
        self._tail_keys = keys
        listing = await self._list()
        # A line is left out if one that it builds on is damaged.
        lost = (keys[CAPTURE] | keys[TRAIN] | {*damaged}).difference(listing.capture, listing.train)
        return {
            **listing.counts(),
            "_train": dict(listing.train),
            "_capture": list(listing.capture),
            "_damaged": sorted(lost),
            "_ledger_changes": tail.changes,
            "_advanced": sorted(keys[JOURNAL]),
            "_shared_state_users": sorted(tail.shared_state_users),
        }

    async def _load(self, restore: Restore) -> None:
        saved = SavedRows(restore.saved(), snapshot_id(restore))
        if not saved.has(index_name(TRAIN)):
            try:
                await super()._load(restore)
            finally:
                self._references = ChunkReferences()
                self._encoders.clear()
            return
        self._damaged = await restore.in_thread(saved.report_damage)
        self._damaged_journals = saved.log.damaged_journals
        folder = cast("SavedFolder", saved.saved)
        for segment in saved.log.segments:
            await restore.in_thread(partial(self.plane.reader.adopt, folder, segment))
        for last_line in saved.log.journals:
            self.plane.index.put(JOURNAL, last_line)
        for partition, located in saved.log.index.items():
            for row, _ in located.values():
                self.plane.index.put(partition, row)
            records = {key: (row.id, location) for key, (row, location) in located.items()}
            self._restored[partition] = RestoredRecords(folder, index_name(partition), records)

    async def _back_up(self, restore: Restore, listing: Listing) -> RowBackup:  # noqa: ARG002
        """Retain the lines themselves, because the turns after a rollback refer to them."""
        self._replaced |= {name: [*self.plane.index.rows[name].values()] for name in PARTITIONS}
        return RowBackup()

    async def resume(self, attempt: Attempt | Restore) -> None:
        await super().resume(attempt)
        self._later_turns = {}
        self._later_sent = {}
        self._replaced = {}

    async def rollback(self, restore: Restore) -> None:
        await super().rollback(restore)
        if JOURNAL in self._replaced:
            await self.plane.clear(JOURNAL, self.plane.index.rows[JOURNAL])
        for partition, rows in self._replaced.items():
            for row in rows:
                self.plane.index.put(partition, row)
        self._replaced = {}

    async def _put_rows(self, partition: str, rows: Mapping[str, PackedRow], tag: Tag) -> None:
        await self.plane.import_rows(partition, rows, tag, self._encoders)


def _write_journals(part: FolderPart, line_ids: Sequence[str], external: Iterable[Any]) -> None:
    lists = {index_name(JOURNAL): line_ids, EXTERNAL: [{"state": state} for state in external]}
    for name, records in lists.items():
        if records:
            write = part.records(name)
            for record in records:
                write(record)
