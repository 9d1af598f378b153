"""Saves the row log as links to its segments and an index, without reading a row (F12)."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from itertools import chain
from operator import attrgetter
from typing import cast

import msgspec

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.outcome import Skip, SkipReason
from quiesce.fsm.ports.participant import Attempt, Facts, Pause, Restore
from quiesce.fsm.ports.store import PartWriter, RestoredRecords
from quiesce.participants.data_plane.log_lines import LineEncoder, index_name
from quiesce.participants.data_plane.log_plane import LogDataPlane, LoggedRow
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.participant import (
    PARTITIONS,
    DataPlanePart,
    incomplete_rollouts,
    snapshot_id,
)
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Tag
from quiesce.participants.data_plane.records import ChunkReferences, SavedRows
from quiesce.storage.parts.part import PartFolder, SavedFolder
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
        index = {partition: self.plane.index[partition].copy() for partition in PARTITIONS}

        async def write() -> Facts:
            incomplete = incomplete_rollouts(attempt, index[TRAIN], index[CAPTURE])
            async with attempt.part() as part:
                await attempt.in_thread(partial(self._write_index, part, index))
            return {"restarts": incomplete}

        counts = {f"{partition}_rows": len(rows) for partition, rows in index.items()}
        return {**counts, "half_born": [], **await attempt.after_release(write)}

    def _write_index(self, part: PartWriter, index: Index) -> None:
        segments = set[LogSegment]()
        for partition, rows in index.items():
            stale, write = part.keyed(
                index_name(partition), rows, self._restored.pop(partition, None)
            )
            for key in stale:
                # `to_builtins` would keep tuples, which take the writer much longer to check.
                write(key, msgspec.json.decode(msgspec.json.encode(rows[key].record)))
            segments.update(chain.from_iterable(map(attrgetter("segments"), rows.values())))
        for segment in sorted(segments, key=attrgetter("file.path")):
            self.plane.reader.link_into(cast("PartFolder", part), segment)

    async def fence(self, restore: Restore) -> None:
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

    def _adopt(
        self, saved: SavedRows, partition: str
    ) -> tuple[dict[str, LoggedRow], RestoredRecords]:
        """Read the index of a partition, and add the segments that it names to the log."""
        records = saved.index(partition)
        names = {record.position.segment for record, _ in records}
        names.update(*(record.summary.needs for record, _ in records))
        folder = cast("SavedFolder", saved.saved)
        _retained = [self.plane.reader.adopt(folder, name) for name in sorted(names)]
        rows = {record.summary.key: self.plane.reference(record) for record, _ in records}
        located = {record.summary.key: (rows[record.summary.key], at) for record, at in records}
        return rows, RestoredRecords(folder, index_name(partition), located)

    async def rollback(self, restore: Restore) -> None:
        try:
            await super().rollback(restore)
        finally:
            self._encoders.clear()

    async def _put_rows(self, partition: str, rows: Mapping[str, PackedRow], tag: Tag) -> None:
        await self.plane.import_rows(partition, rows, tag, self._encoders)
