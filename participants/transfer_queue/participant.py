"""The participant `data_plane` for TransferQueue: its own checkpoint in our folder, or its rows by
key (specs/adr/0006).

Its checkpoint is pickles without digests or fsync; its load checks the unit count and nothing
else, and is not transactional. So: saved into our unpublished folder, digested and fsynced by us,
verified whole by the store before anything is unpickled (F3), loaded only into a TransferQueue that
is like the one saved, and emptied; and after a failed load only a fresh one will do.

It writes everything in every cut, and fits only as many storage units as it was saved from. Rows
that are read out by key are carried from snapshot to snapshot, and go into any number of units;
what is lost is who had read what.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import transfer_queue as tq
from attrs import asdict

from quiesce.fsm.ports.outcome import Refused, Skip, SkipReason, SnapshotRejected
from quiesce.fsm.ports.participant import Attempt, Facts, Restore
from quiesce.fsm.ports.store import Location, PartWriter, SavedPart
from quiesce.fsm.ports.strict import write
from quiesce.participants.data_plane.participant import DataPlanePart, Listing, snapshot_id
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Tag
from quiesce.participants.data_plane.records import Record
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
from quiesce.participants.transfer_queue.plane import LOOK_S, START_ANEW, TransferQueuePlane
from quiesce.storage.parts.part import check_bytes


class _OnTransferQueue(DataPlanePart):
    """What both have in common: each row as TransferQueue holds it, whoever put it there."""

    plane: TransferQueuePlane
    way_to_empty = START_ANEW

    async def preflight(self, attempt: Attempt) -> None:  # noqa: ARG002
        """A storage unit that has died would keep everybody waiting until the cut's deadline."""
        if gone := await self.plane.gone():
            raise Skip(SkipReason.DATA_PLANE, _lost(gone))

    async def _read(
        self, partition: str, keys: Iterable[str]
    ) -> AsyncIterator[Mapping[str, Stored]]:
        async for rows in self.plane.stored(partition, keys):
            yield rows

    def _written(self, key: str, tag: Tag, row: Stored) -> Record:
        return columns.written(key, tag, row)

    async def _put(self, restore: Restore, partition: str, records: Sequence[Record]) -> None:
        try:
            rows = await restore.in_thread(partial(_rows, records))
        except ValueError as error:
            where = f"{partition}.jsonl"
            raise SnapshotRejected(snapshot_id(restore), where, str(error)) from error
        await self.plane.put_stored(partition, rows)


class TransferQueue(_OnTransferQueue):
    """Saves and loads the TransferQueue behind `plane`, all partitions of it, and its samplers.

    After a restore readers by cursor get every row that is there, also those that they had taken:
    the trainer's checkpoint is older than the snapshot. So clear rows when a checkpoint contains
    them. keep_cursors: they get only what nobody had taken at the cut.
    With storage units on several hosts the snapshot root must be a file system that all of them
    see at the same path.
    """

    def __init__(self, plane: TransferQueuePlane, *, keep_cursors: bool = False) -> None:
        super().__init__(plane)
        self.keep_cursors = keep_cursors
        self._spoilt = False  # a load began and did not come to its end

    async def preflight(self, attempt: Attempt) -> None:
        await super().preflight(attempt)
        if unreadable := await self.plane.unreadable():
            raise Skip(
                SkipReason.PARTICIPANT,
                f"TransferQueue could not load its own checkpoint again, for the type of column "
                f"{', '.join(unreadable)}: put it as another type, or save with TransferQueueRows",
            )

    async def describe(self) -> Mapping[str, Any]:
        return asdict(self.plane.topology)

    async def _list(self) -> Listing:
        return await self.plane.listing()

    async def _write(self, attempt: Attempt, part: PartWriter, held: Listing) -> None:
        folder = part.path.absolute() / CHECKPOINT  # its actors have working folders of their own
        await self._watched(attempt.in_thread(partial(_save, folder)))
        part.document(DOCUMENT, write(contents_of(self.plane.topology, held)))
        await attempt.in_thread(part.adopt)

    async def restore(self, restore: Restore) -> Facts:
        self._must_fit(read_contents(restore.saved(), snapshot_id(restore)).topology)
        return await super().restore(restore)

    async def _load(self, restore: Restore) -> dict[str, dict[str, Location]]:
        saved = restore.saved()
        contents = read_contents(saved, snapshot_id(restore))
        # Its files are pickles, and it was a while ago that the store verified them.
        root = saved.path.absolute().parents[1]
        await restore.in_thread(partial(check_bytes, root, snapshot_id(restore), saved.files()))
        self._spoilt = True
        try:
            await restore.in_thread(partial(tq.load_checkpoint, saved.path.absolute() / CHECKPOINT))
        except Exception as error:
            raise _fresh_start(f"loading failed part way: {error}") from error
        if inventory_digest(await self._list()) != contents.inventory_sha256:
            raise _fresh_start(f"after loading, keys or tags differ from those of {saved.path}")
        if not self.keep_cursors:
            await self.plane.serve_again()
        self._spoilt = False
        return {}

    async def rollback(self, restore: Restore) -> None:
        """Empty what was loaded. After a load that failed or still runs nothing is certain."""
        if self._spoilt:
            raise _fresh_start("an earlier load did not come to its end")
        await super().rollback(restore)

    async def _watched(self, saving: Coroutine[Any, Any, None]) -> None:
        """A storage unit that dies meanwhile never answers."""
        task = asyncio.ensure_future(saving)
        try:
            while not (await asyncio.wait({task}, timeout=LOOK_S))[0]:
                if gone := await self.plane.gone():
                    raise OSError(_lost(gone))
            await task
        finally:
            task.cancel()
            await asyncio.wait({task})

    def _must_fit(self, saved: Topology) -> None:
        if self._spoilt:
            raise _fresh_start("an earlier load did not come to its end")
        ours, theirs = asdict(self.plane.topology), asdict(saved)
        if differ := [
            f"{k} {theirs[k]!r} saved, {ours[k]!r} here" for k in ours if ours[k] != theirs[k]
        ]:
            raise Refused("other_topology", f"TransferQueue cannot load it: {'; '.join(differ)}")

    @classmethod
    def inspect(cls, saved: SavedPart) -> Mapping[str, Any]:
        """Row counts and topology, from our document alone."""
        return inspect(saved)


class TransferQueueRows(_OnTransferQueue):
    """Saves the rows behind `plane`, and not its read cursors and samplers.

    For trainers that read by key, as `RlController` does. Refused("other_partitions"): rows in
    partitions that are not ours, which somebody else may read by cursor.
    """

    async def _load(self, restore: Restore) -> dict[str, dict[str, Location]]:
        # Rows may hold pickles, and it was a while ago that the store verified them.
        await restore.in_thread(partial(_read_to_the_end, restore.saved()))
        return await super()._load(restore)

    async def _list(self) -> Listing:
        held = await self.plane.listing()
        filled = [*held.tags.items(), *held.half_born.items()]
        if others := sorted({name for name, keys in filled if keys} - {TRAIN, CAPTURE}):
            why = f"{', '.join(others)}: save them with TransferQueue(plane) instead"
            raise Refused("other_partitions", why)
        return held


def _rows(records: Sequence[Record]) -> dict[str, tuple[Tag, Stored]]:
    return {record.key: columns.read(record) for record in records}


def _read_to_the_end(saved: SavedPart) -> None:
    """There digests are checked."""
    for partition in (TRAIN, CAPTURE):
        for _ in saved.records(partition):
            pass


def _lost(gone: Sequence[str]) -> str:
    return f"{', '.join(gone)} of TransferQueue is gone, with its rows; {START_ANEW}"


def _save(folder: Path) -> None:
    if not folder.parent.is_dir():  # TransferQueue would make it anew
        raise FileNotFoundError(f"{folder.parent} is gone: this save comes after its attempt ended")
    try:
        tq.save_checkpoint(folder)
    except RuntimeError as error:  # what it raises for a full disk and for a dead unit alike
        raise OSError(f"TransferQueue could not save into {folder}: {error}") from error


def _fresh_start(why: str) -> Refused:
    return Refused(
        "fresh_start_needed",
        f"{why}; the snapshot is untouched: {START_ANEW}",
    )
