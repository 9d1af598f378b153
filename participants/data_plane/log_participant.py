"""Saves the row log as links to its segments and an index, without reading a row (F12)."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from itertools import filterfalse
from operator import attrgetter
from typing import cast

import msgspec

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.outcome import Skip, SkipReason
from quiesce.fsm.ports.participant import Attempt, Facts, Pause, Restore
from quiesce.fsm.ports.store import RestoredRecords
from quiesce.participants.data_plane.log_lines import LineEncoder, index_name
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.participant import (
    PARTITIONS,
    DataPlanePart,
    incomplete_rollouts,
    named_rows,
    snapshot_id,
)
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Tag, owner_of
from quiesce.participants.data_plane.records import ChunkReferences, SavedRows
from quiesce.participants.data_plane.row_index import LoggedRow, RowIndex, reference
from quiesce.storage.folder.draft import FolderPart
from quiesce.storage.parts.part import SavedFolder
from quiesce.storage.parts.shared_log import LogSegment

DISK_TIMEOUT_S = 60.0

Index = Mapping[str, Mapping[str, LoggedRow]]


class LogPart(DataPlanePart):
    """The participant of a `LogDataPlane`. It needs a `FolderStore` or a `BucketStore`."""

    plane: LogDataPlane

    def __init__(self, plane: LogDataPlane) -> None:
        super().__init__(plane)
        self._encoders = defaultdict[str, LineEncoder](LineEncoder)
        self._suspects_disk = False
        # Both describe the last part that was completely written, even if its save then failed.
        self._changed = {partition: set[str]() for partition in PARTITIONS}  # the keys since then
        self._complete: dict[str, Sequence[str]] = {}  # the rollouts that had all their rows

    async def preflight(self, attempt: Attempt) -> None:  # noqa: ARG002
        """Skip the save if the last one ended before its cut, and the disk is full.

        Turns wait for that disk. Saves would blame their policy server, and never stop the job.
        """
        writer = self.plane.writer
        try:
            async with asyncio.timeout(DISK_TIMEOUT_S):
                if self._suspects_disk and await to_daemon(writer.is_disk_full):
                    raise Skip(SkipReason.NO_ROOM, f"the disk of {writer.folder} is full")
        except TimeoutError:
            raise Skip(SkipReason.NO_ROOM, f"the disk of {writer.folder} hangs") from None
        self._suspects_disk = False

    async def precopy(self, attempt: Attempt) -> None:  # noqa: ARG002
        await self.plane.catch_up()

    async def pause(self, attempt: Attempt) -> None:
        self._suspects_disk |= not isinstance(attempt, Pause)

    async def cut(self, attempt: Attempt) -> Facts:
        """Copy the index. It is checked and written once rollouts have resumed."""
        self._suspects_disk = False
        await self.plane.catch_up()
        index = {partition: self.plane.index[partition].rows.copy() for partition in PARTITIONS}
        segments = self.plane.index[TRAIN].segments() | self.plane.index[CAPTURE].segments()
        for partition, keys in self._changed.items():
            keys.update(self.plane.index[partition].take_changes())
        changed = {partition: dict.fromkeys(keys) for partition, keys in self._changed.items()}

        async def write() -> Facts:
            named = named_rows(attempt)
            removed = filterfalse(index[CAPTURE].__contains__, changed[CAPTURE])
            unchecked = self._unchecked(named, removed)
            incomplete = incomplete_rollouts(attempt, unchecked, index[TRAIN], index[CAPTURE])
            async with attempt.part() as part:
                writer = cast("FolderPart", part)
                await attempt.in_thread(partial(self._write_log, writer, index, changed, segments))
            self._changed = {partition: set() for partition in PARTITIONS}
            self._complete = {name: keys for name, keys in named.items() if name not in incomplete}
            return {"restarts": incomplete}

        counts = {f"{partition}_rows": len(rows) for partition, rows in index.items()}
        return {**counts, "half_born": [], **await attempt.after_release(write)}

    def _unchecked(
        self, named: Mapping[str, Sequence[str]], removed: Iterable[str]
    ) -> dict[str, Sequence[str]]:
        """Return the rollouts that may lack a row, because they have lost one or name others."""
        owners = set(map(owner_of, removed))
        return {
            name: keys
            for name, keys in named.items()
            if name in owners or self._complete.get(name) != keys
        }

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
                # `to_builtins` would keep tuples, which take the writer much longer to check.
                write(key, msgspec.json.decode(msgspec.json.encode(rows[key].record)))
        for segment in sorted(segments, key=attrgetter("file.path")):
            self.plane.reader.link_into(part, segment)

    async def fence(self, restore: Restore) -> None:
        self._complete = {}
        await restore.in_thread(self.plane.reader.remove_other_logs)

    async def _load(self, restore: Restore) -> None:
        saved = SavedRows(restore.saved(), snapshot_id(restore))
        if saved.is_logged:
            for partition in PARTITIONS:
                adopt = partial(self._adopt, saved, partition)
                self.plane.index[partition], self._restored[partition] = await restore.in_thread(
                    adopt
                )
            return
        try:
            await super()._load(restore)
        finally:
            self._references = ChunkReferences()
            self._encoders.clear()

    def _adopt(self, saved: SavedRows, partition: str) -> tuple[RowIndex, RestoredRecords]:
        """Read the index of a partition, and add the segments that it names to the log."""
        records = saved.index(partition)
        names = {record.position.segment for record, _ in records}
        names.update(*(record.summary.needs for record, _ in records))
        folder = cast("SavedFolder", saved.saved)
        segments = {name: self.plane.reader.adopt(folder, name) for name in sorted(names)}
        located = {
            record.summary.key: (reference(record, segments.__getitem__), at)
            for record, at in records
        }
        index = RowIndex(row for row, _ in located.values())
        return index, RestoredRecords(folder, index_name(partition), located)

    async def rollback(self, restore: Restore) -> None:
        try:
            await super().rollback(restore)
        finally:
            self._encoders.clear()

    async def _put_rows(self, partition: str, rows: Mapping[str, PackedRow], tag: Tag) -> None:
        await self.plane.import_rows(partition, rows, tag, self._encoders)
