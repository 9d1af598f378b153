"""The two `data_plane` participants for TransferQueue (docs/contributing/decisions.md).

`TransferQueue` saves TransferQueue's own checkpoint. That consists of pickles without digests or
fsync, and loading it checks only the number of storage units and is not transactional. So quiesce
writes it into the unpublished folder, digests and fsyncs it, and verifies all of it before anything
is unpickled (F3). It is loaded only into an emptied TransferQueue with the same topology. After a
failed load, TransferQueue has to be restarted.

That checkpoint is rewritten completely in every cut, and needs the same number of storage units.
`TransferQueueRows` reads rows by key instead. Its snapshots share unchanged rows and load into any
number of units, but do not record which rows each consumer has read.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import transfer_queue as tq
from attrs import asdict, evolve

from quiesce.fsm.ports.outcome import Refused, Skip, SkipReason, SnapshotRejected
from quiesce.fsm.ports.participant import Attempt, Facts, Restore
from quiesce.fsm.ports.store import Location, PartWriter, SavedPart
from quiesce.participants.data_plane.packed import PackedRow, check_packed
from quiesce.participants.data_plane.participant import (
    PARTITIONS,
    DataPlanePart,
    Listing,
    snapshot_id,
)
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Tag, batches
from quiesce.participants.data_plane.records import RowRecord, SavedRows, TypedRecord, parse_content
from quiesce.participants.transfer_queue import columns
from quiesce.participants.transfer_queue.columns import Stored
from quiesce.participants.transfer_queue.contents import (
    CHECKPOINT,
    DOCUMENT,
    Topology,
    contents_of,
    inspect,
    inventory_digest,
    read_contents,
)
from quiesce.participants.transfer_queue.packed_rows import TaggedRows
from quiesce.participants.transfer_queue.plane import (
    HEALTH_CHECK_S,
    RESTART_ADVICE,
    TransferQueuePlane,
)
from quiesce.storage.parts.part import check_bytes
from quiesce.util.strict import write

RowReader = Callable[[str, Iterable[str]], AsyncIterator[Mapping[str, Any]]]


class _OnTransferQueue(DataPlanePart):
    """The base of `TransferQueue` and `TransferQueueRows`. It saves any writer's rows as stored."""

    plane: TransferQueuePlane
    way_to_empty = RESTART_ADVICE

    async def preflight(self, attempt: Attempt) -> None:  # noqa: ARG002
        """Skip the save if a TransferQueue process is dead.

        Otherwise all participants would stay paused until the save times out.
        """
        await self.check_health()

    async def check_health(self) -> None:
        """Raise `Skip` if a TransferQueue process is dead."""
        if dead := await self.plane.gone():
            raise Skip(SkipReason.DATA_PLANE, _describe_dead_processes(dead))

    async def _read(
        self, partition: str, keys: Iterable[str]
    ) -> AsyncIterator[Mapping[str, Stored | PackedRow]]:
        """Yield these rows in batches, with the types that TransferQueue stores them in."""
        async for rows in self.plane.export_rows(partition, keys):
            yield rows

    def _to_record(self, key: str, tag: Tag, row: Stored | PackedRow) -> RowRecord:
        """Convert a row to the record that is saved."""
        return columns.to_record(key, tag, row, self._tokens)

    async def _put(self, restore: Restore, partition: str, records: Sequence[RowRecord]) -> None:
        """Load saved rows into TransferQueue. Raise `SnapshotRejected` if one is invalid."""
        try:
            may_pack = self.plane.packs(partition)
            packed, plain = await restore.in_thread(
                partial(_split_packed_and_plain, records, may_pack=may_pack)
            )
            await self.plane.import_packed(partition, packed)
        except ValueError as error:
            where = f"{partition}.jsonl"
            raise SnapshotRejected(snapshot_id(restore), where, str(error)) from error
        await self._put_plain(restore, partition, plain)

    async def _put_plain(
        self,
        restore: Restore,  # noqa: ARG002
        partition: str,
        rows: Mapping[str, tuple[Tag, Stored]],
    ) -> None:
        """Store restored rows as ordinary TransferQueue columns."""
        await self.plane.put_stored(partition, rows)

    async def _clear_all(self, listing: Listing) -> None:
        """Delete all listed rows, and then the token chunks that have become unused."""
        await super()._clear_all(listing)
        await self.plane.sweep()


class TransferQueue(_OnTransferQueue):
    """The participant that saves TransferQueue's own checkpoint, with all partitions.

    The checkpoint includes the samplers. By default, consumers that read by cursor get every row
    after a restore, including those that they had already taken. That is because the trainer's
    checkpoint is older than the snapshot. So clear rows once the trainer's checkpoint contains
    them.

    If storage units run on several hosts, all of them must see the snapshot root at the same path.

    Args:
        plane: The plane whose TransferQueue is saved.
        keep_cursors: Restore the cursors too, so that consumers get only the rows that had not been
            taken at the time of the snapshot.
    """

    def __init__(self, plane: TransferQueuePlane, *, keep_cursors: bool = False) -> None:
        super().__init__(plane)
        self.keep_cursors = keep_cursors
        self._load_incomplete = False  # whether a load began and did not finish

    async def preflight(self, attempt: Attempt) -> None:
        """Skip the save if a process is dead, or if the checkpoint could not be loaded again."""
        await super().preflight(attempt)
        if unreadable := await self.plane.unreadable():
            raise Skip(
                SkipReason.PARTICIPANT,
                "TransferQueue cannot load this checkpoint again, because of the data type of "
                f"column {', '.join(unreadable)}. Use another type, or save with "
                "TransferQueueRows.",
            )

    async def precopy(self, attempt: Attempt) -> None:  # noqa: ARG002
        """Before the save pauses writers, delete token ids that no row uses, to save space."""
        await self.plane.sweep()

    async def describe(self) -> Mapping[str, Any]:
        """Return the TransferQueue settings that must be the same at a restore."""
        return asdict(self.plane.topology)

    async def _list(self) -> Listing:
        """Return the keys and tags of all partitions."""
        return await self.plane.listing()

    async def _write(self, attempt: Attempt, part: PartWriter, listing: Listing) -> None:
        """Save TransferQueue's own checkpoint into the snapshot, with a file that describes it."""
        # The path is absolute because the actors have their own working directories.
        folder = part.path.absolute() / CHECKPOINT
        await self._fail_if_process_dies(attempt.in_thread(partial(_save, folder)))
        part.document(DOCUMENT, write(contents_of(self.plane.topology, listing)))
        await attempt.in_thread(part.adopt)

    async def restore(self, restore: Restore) -> Facts:
        """Check that the saved configuration matches this queue's, then load the checkpoint."""
        self._check_topology(read_contents(restore.saved(), snapshot_id(restore)).topology)
        return await super().restore(restore)

    async def _load(self, restore: Restore) -> dict[str, dict[str, Location]]:
        """Verify and load TransferQueue's checkpoint.

        Return no row locations, because later snapshots cannot reuse rows from this checkpoint.
        """
        saved = restore.saved()
        contents = read_contents(saved, snapshot_id(restore))
        # Verify the pickles again, because time has passed since the store did so.
        root = saved.path.absolute().parents[1]
        await restore.in_thread(partial(check_bytes, root, snapshot_id(restore), saved.files()))
        self._load_incomplete = True
        try:
            await restore.in_thread(partial(tq.load_checkpoint, saved.path.absolute() / CHECKPOINT))
        except Exception as error:
            raise _restart_needed(f"Loading the checkpoint failed partway ({error})") from error
        if inventory_digest(await self._list()) != contents.inventory_sha256:
            raise _restart_needed(
                f"After loading, the keys or tags differ from those of {saved.path}"
            )
        if not self.keep_cursors:
            await self.plane.serve_again()
        self._load_incomplete = False
        return {}

    async def rollback(self, restore: Restore) -> None:
        """Delete the rows that this restore loaded, and put back those that it replaced.

        Raises:
            Refused: A load failed or is still running, so TransferQueue's state is unknown. The
                code is `fresh_start_needed`.
        """
        if self._load_incomplete:
            raise _restart_needed("An earlier load of a checkpoint did not finish")
        await super().rollback(restore)

    async def _fail_if_process_dies(self, saving: Coroutine[Any, Any, None]) -> None:
        """Await the save, but raise OSError if a process dies, because the save would then hang."""
        task = asyncio.ensure_future(saving)
        try:
            while not (await asyncio.wait({task}, timeout=HEALTH_CHECK_S))[0]:
                if dead := await self.plane.gone():
                    raise OSError(_describe_dead_processes(dead))
            await task
        finally:
            task.cancel()
            await asyncio.wait({task})

    def _check_topology(self, saved: Topology) -> None:
        """Raise `Refused` unless this TransferQueue can load a checkpoint with these settings."""
        if self._load_incomplete:
            raise _restart_needed("An earlier load of a checkpoint did not finish")
        ours, theirs = asdict(self.plane.topology), asdict(saved)
        if differ := [
            f"{k} {theirs[k]!r} saved, {ours[k]!r} here" for k in ours if ours[k] != theirs[k]
        ]:
            raise Refused(
                "other_topology",
                f"The snapshot is from a TransferQueue with other settings ({'; '.join(differ)}). "
                "Start TransferQueue with the saved settings.",
            )

    @classmethod
    def inspect(cls, saved: SavedPart) -> Mapping[str, Any]:
        """Return a snapshot's row counts and TransferQueue settings, without unpickling."""
        return inspect(saved)


class TransferQueueRows(_OnTransferQueue):
    """The participant that saves a TransferQueue's rows, but not its read cursors and samplers.

    Use it for trainers that read by key, as `RlController` does. It raises `Refused` with the code
    `other_partitions` if a partition other than `train` and `capture` has rows, because other code
    may read those by cursor.

    Rows are written before the pause, and snapshots share those that have not changed. A packed row
    has a version in its tag. Other code can overwrite a plain column without changing the tag, so
    rows with plain columns are read in every pause and compared by checksum.

    Args:
        plane: The plane whose rows are saved.
    """

    def __init__(self, plane: TransferQueuePlane) -> None:
        super().__init__(plane)
        # The checksums of rows with plain columns, by partition and key.
        self._checksums = defaultdict[str, dict[str, bytes]](dict)
        # Part of a row's version. It is replaced whenever the row is written with content that
        # differs from its checksum.
        self._salts = defaultdict[str, dict[str, object]](dict)

    @property
    def _precopies(self) -> bool:
        """Always true: rows are copied before a save pauses writers, and again if they change."""
        return True

    async def _write(self, attempt: Attempt, part: PartWriter, listing: Listing) -> None:
        """Write the changed rows into the snapshot, comparing freshly computed checksums."""
        self._checksums.clear()  # A precopy may rely on old checksums, but the cut must not.
        await super()._write(attempt, part, listing)

    async def _write_changes(
        self, attempt: Attempt, part: PartWriter, listing: Listing, read: RowReader
    ) -> int:
        """Write the rows whose version or checksum has changed, and return how many there were."""
        for partition in PARTITIONS:
            await self._take_checksums(attempt, partition, listing)
        read = partial(self._read_checked, attempt, listing, read)
        return await super()._write_changes(attempt, part, self._with_checksums(listing), read)

    async def _take_checksums(self, attempt: Attempt, partition: str, listing: Listing) -> None:
        """Compute the missing checksums of rows that can change without their tags changing."""
        tags, packed = listing.tags.get(partition, {}), (listing.versions or {}).get(partition, {})
        changeable = await self.plane.keys_with_plain_columns(partition) if packed else ()
        keys = [key for key in tags if key not in packed or key in changeable]
        cached, salts = self._checksums[partition], self._salts[partition]
        # A row that cannot be read now gets a checksum that matches nothing.
        checksums = {key: cached.get(key) or secrets.token_bytes() for key in keys}
        async for rows in self._read_remaining(
            partition, [name for name in keys if name not in cached]
        ):
            checksums |= await attempt.in_thread(partial(_checksums, tags, rows))
        self._checksums[partition] = checksums
        self._salts[partition] = {key: salts[key] for key in salts.keys() & checksums.keys()}

    async def _read_checked(
        self,
        attempt: Attempt,
        listing: Listing,
        read: RowReader,
        partition: str,
        keys: Iterable[str],
    ) -> AsyncIterator[Mapping[str, Any]]:
        """Yield rows from `read`. If a row no longer matches its checksum, have it saved again.

        Writers are still running. Without this check, a row that changed and then changed back
        would look unchanged, although the snapshot has its intermediate value.
        """
        checksums = self._checksums[partition]
        async for rows in read(partition, keys):
            plain = {key: row for key, row in rows.items() if key in checksums}
            now = await attempt.in_thread(partial(_checksums, listing.tags[partition], plain))
            for key in plain:
                if now.get(key) != checksums[key]:
                    self._salts[partition][key] = object()
                    del checksums[key]
            yield rows

    async def _read_remaining(
        self, partition: str, keys: Iterable[str]
    ) -> AsyncIterator[Mapping[str, Any]]:
        """Yield these rows in batches, skipping those that are deleted meanwhile."""
        for batch in batches(keys):
            with contextlib.suppress(KeyError):  # The next round, or the cut, reads the rest.
                async for rows in self.plane.export_rows(partition, batch, missing_ok=True):
                    yield rows

    def _with_checksums(self, listing: Listing) -> Listing:
        """Return the listing with each known checksum as its row's version, to detect changes.

        Rows stored as ordinary columns need this, because they have no version of their own.
        """
        versions = {}
        for name in PARTITIONS:
            salts, checksums = self._salts[name], self._checksums[name]
            own = {
                key: (checksum, salts.setdefault(key, object()))
                for key, checksum in checksums.items()
            }
            versions[name] = {**(listing.versions or {}).get(name, {}), **own}
        return evolve(listing, versions=versions)

    async def _load(self, restore: Restore) -> dict[str, dict[str, Location]] | None:
        """Verify the saved files, load their rows, and return where each record is stored."""
        # Verify the files again, because rows may hold pickles and time has passed since the store
        # did so. A row log has no pickles.
        if not SavedRows(restore.saved(), snapshot_id(restore)).is_logged:
            await restore.in_thread(partial(_read_to_the_end, restore.saved()))
        self._checksums.clear()
        return await super()._load(restore)

    async def _put_plain(
        self, restore: Restore, partition: str, rows: Mapping[str, tuple[Tag, Stored]]
    ) -> None:
        """Store restored rows as ordinary columns, and remember their checksums."""
        await super()._put_plain(restore, partition, rows)
        tags = {key: tag for key, (tag, _) in rows.items()}
        stored = {key: row for key, (_, row) in rows.items()}
        self._checksums[partition] |= await restore.in_thread(partial(_checksums, tags, stored))

    def _note_restored(
        self, restore: Restore, locations: Mapping[str, Mapping[str, Location]], listing: Listing
    ) -> None:
        """Remember the restored rows and their checksums, so the next save can reuse them."""
        super()._note_restored(restore, locations, self._with_checksums(listing))

    async def _list(self) -> Listing:
        """List all keys and tags. Raise `Refused` if a partition that is not saved has rows."""
        listing = await self.plane.listing()
        filled = [*listing.tags.items(), *listing.half_born.items()]
        if others := sorted({name for name, keys in filled if keys} - {TRAIN, CAPTURE}):
            why = (
                f"TransferQueueRows cannot save the partitions {', '.join(others)}. "
                "Use TransferQueue(plane) instead."
            )
            raise Refused("other_partitions", why)
        return listing


def _checksums(tags: Mapping[str, Tag], rows: Mapping[str, Stored | PackedRow]) -> dict[str, bytes]:
    """Return a checksum of each row and its metadata, except rows stored as one encoded value."""
    return {
        key: columns.digest(tags[key], row) for key, row in rows.items() if isinstance(row, Stored)
    }


def _split_packed_and_plain(
    records: Sequence[RowRecord], *, may_pack: bool
) -> tuple[TaggedRows, dict[str, tuple[Tag, Stored]]]:
    """Split saved rows in two: those to store as one encoded value, and those to store as columns.

    If `may_pack` is false, all rows go in the second group.
    """
    packed, plain = dict[str, tuple[Tag, PackedRow]](), dict[str, tuple[Tag, Stored]]()
    for record in records:
        if may_pack and not isinstance(record, TypedRecord):
            tag, row = parse_content(record)
            with contextlib.suppress(ValueError):  # Plain columns can hold any object.
                check_packed(record.key, row)
                packed[record.key] = tag, row
                continue
        plain[record.key] = columns.from_record(record)
    return packed, plain


def _read_to_the_end(saved: SavedPart) -> None:
    """Read all records, because a file's digest is checked when its end is reached."""
    for partition in (TRAIN, CAPTURE):
        for _ in saved.records(partition):
            pass


def _describe_dead_processes(dead: Sequence[str]) -> str:
    """Return the error message for TransferQueue processes that have died."""
    return f"TransferQueue lost {', '.join(dead)}, and its rows. To recover, {RESTART_ADVICE}."


def _save(folder: Path) -> None:
    """Write TransferQueue's checkpoint into the folder, or raise OSError."""
    if not folder.parent.is_dir():  # TransferQueue would create it again.
        raise FileNotFoundError(
            f"Cannot write into {folder.parent}. That folder was removed when its save ended."
        )
    try:
        tq.save_checkpoint(folder)
    except RuntimeError as error:  # It raises this for both a full disk and a dead storage unit.
        raise OSError(f"TransferQueue could not save into {folder}: {error}") from error


def _restart_needed(why: str) -> Refused:
    """Return the error that tells the user to restart TransferQueue and restore again."""
    return Refused(
        "fresh_start_needed",
        f"{why}. The snapshot is intact. To recover, {RESTART_ADVICE}.",
    )
