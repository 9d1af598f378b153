"""The data plane of a job with a TransferQueue, which gets a copy of each row in the job's log."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from quiesce.fsm.ports.participant import Attempt, Facts, Restore
from quiesce.fsm.ports.store import SavedSnapshot
from quiesce.participants.data_plane.log_lines import LineEncoder, index_name
from quiesce.participants.data_plane.log_participant import LogPart
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.participant import PARTITIONS, Listing
from quiesce.participants.data_plane.plane import TRAIN, Tag, batches
from quiesce.participants.data_plane.row_index import LoggedRow
from quiesce.participants.transfer_queue.participant import TransferQueue, TransferQueueRows
from quiesce.participants.transfer_queue.plane import TransferQueuePlane
from quiesce.storage.parts.part import has_records


class QueueLogPlane(LogDataPlane):
    """Repeats the trainer's changes in the queue. Policy servers write to both themselves."""

    def __init__(self, root: Path, queue: TransferQueuePlane, root_key: bytes | None) -> None:
        super().__init__(root, root_key=root_key)
        self.queue = queue

    async def put_joined(
        self, key: str, calls: Sequence[LoggedRow], columns: PackedRow, tag: Tag
    ) -> None:
        await super().put_joined(key, calls, columns, tag)
        await self.copy_to_queue(TRAIN, [key])

    async def put_packed(self, partition: str, rows: Mapping[str, PackedRow], tag: Tag) -> None:
        await super().put_packed(partition, rows, tag)
        if partition != TRAIN or len(rows) != 1:  # `put_joined` has copied that one.
            await self.queue.put_packed(partition, rows, tag)

    async def clear(self, partition: str, keys: Iterable[str]) -> None:
        keys = list(keys)
        if partition in PARTITIONS:
            await self.queue.clear(partition, keys)
        await super().clear(partition, keys)

    async def copy_to_queue(self, partition: str, keys: Iterable[str]) -> None:
        for batch in batches(keys):
            by_tag = defaultdict[str, list[LoggedRow]](list)
            for row in await self.find(partition, batch):
                by_tag[row.summary.tag].append(row)
            for rows in by_tag.values():
                packed = await self.get_packed(partition, [row.summary.key for row in rows])
                await self.queue.put_packed(partition, packed, rows[0].tag)


class _Checkpoint(TransferQueue):
    """The queue's own checkpoint, beside the log."""

    def _check_counts(self, snapshot: SavedSnapshot, loaded: Listing) -> None:
        """Rely on its inventory, because the manifest counts the log's rows."""


class QueueLogPart(LogPart):
    """Saves the log, and fills the queue from it in a restore.

    Args:
        queue: What the user has given the job. A `TransferQueue` also saves its other partitions.
    """

    plane: QueueLogPlane

    def __init__(self, plane: QueueLogPlane, queue: TransferQueue | TransferQueueRows) -> None:
        super().__init__(plane)
        self.is_copied_in_saves = isinstance(queue, TransferQueue)
        if isinstance(queue, TransferQueue):
            queue = _Checkpoint(queue.plane, keep_cursors=queue.keep_cursors)
        self._queue = queue
        self._is_loaded = False  # whether the last restore has given the queue the snapshot's rows
        self._is_filled = False

    async def describe(self) -> Mapping[str, Any]:
        return await self._queue.describe()

    async def preflight(self, attempt: Attempt) -> None:
        await super().preflight(attempt)
        await self._queue.preflight(attempt)

    async def check_health(self) -> None:
        await super().check_health()
        await self._queue.check_health()

    async def precopy(self, attempt: Attempt) -> None:
        await super().precopy(attempt)
        await self.plane.queue.sweep()

    async def cut(self, attempt: Attempt) -> Facts:
        if self.is_copied_in_saves:
            await self._queue.cut(attempt)
        else:
            await self._queue._list()  # It refuses partitions that no snapshot would have.
        return await super().cut(attempt)

    async def fence(self, restore: Restore) -> None:
        self._is_loaded = False
        self._is_filled = False
        await self._queue.fence(restore)
        await super().fence(restore)

    async def _load(self, restore: Restore) -> None:
        has_log = has_records(restore.saved(), index_name(TRAIN))
        if self.is_copied_in_saves or not has_log:
            await self._queue.restore(restore)
            self._is_loaded = True
        if has_log:
            await super()._load(restore)
            return
        encoders = defaultdict[str, LineEncoder](LineEncoder)
        for partition in PARTITIONS:
            for key, tag in (await self.plane.queue.keys(partition)).items():
                rows = await self.plane.queue.get_packed(partition, [key])
                await self.plane.import_rows(partition, rows, tag, encoders)

    async def reconcile(self, restore: Restore) -> None:
        await super().reconcile(restore)
        await self._fill()

    async def _fill(self) -> None:
        """Give the queue exactly the log's rows. Those that it has loaded keep added columns."""
        self._is_filled = True
        queue = self.plane.queue
        for partition in PARTITIONS:
            wanted = await self.plane.keys(partition)
            present = {*await queue.keys(partition), *await queue.half_born(partition)}
            unchanged = wanted.keys() - self._tail_keys.get(partition, ())
            kept = present & unchanged if self._is_loaded else set()
            for batch in batches(present - kept):
                await queue.clear(partition, batch)
            await self.plane.copy_to_queue(partition, (key for key in wanted if key not in kept))

    async def resume(self, attempt: Attempt | Restore) -> None:
        await super().resume(attempt)
        await self._queue.resume(attempt)

    async def rollback(self, restore: Restore) -> None:
        await super().rollback(restore)
        await self._queue.rollback(restore)
        if self._is_filled and not self._is_loaded:
            await self._fill()
