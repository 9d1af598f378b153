"""Stores, reads and clears packed rows. Everything here runs on the plane's own event loop.

Other processes put and clear rows at the same time, and share no lock with this one. A put
therefore pins its chunks in the row's tag and writes the new ones. It then checks that the rows in
which it saw the reused chunks still exist. If they do, no sweep can have deleted those chunks, and
the row is committed. If not, the put writes those chunks too. So a committed row always has all of
its tokens.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from weakref import WeakKeyDictionary, WeakValueDictionary

import transfer_queue as tq
from attrs import Factory, define, frozen

from quiesce.participants.data_plane.packed import PackedRow, chunks_of, pack_row
from quiesce.participants.data_plane.plane import BATCH_ROWS, CAPTURE, Tag, batches
from quiesce.participants.data_plane.tokens import Chunk, PrefixTree
from quiesce.participants.transfer_queue import calls, cells
from quiesce.participants.transfer_queue.calls import KeyLookup
from quiesce.participants.transfer_queue.cells import (
    CHUNKS,
    MARK,
    PIN,
    ChunkCell,
    RowCell,
    chunk_key,
)

RECENT_BYTES = 32 * 2**20
# The size charged for each row in addition to its new tokens. It also limits the number of recent
# rows.
ROW_BYTES = 4096

LOCK = "lock "
LOCK_EXPIRY_S = 900.0  # Longer than a sweep, and than the difference between hosts' clocks.

MIN_SWEPT = 1024  # A sweep lists all keys, so wait until it could delete this many chunks.

TaggedRows = Mapping[str, tuple[Tag, PackedRow]]


@define(eq=False)
class WitnessRow:
    """A committed row that uses a block of token ids, and so keeps that block from deletion."""

    partition: str
    key: str
    version: str
    is_gone: bool = False


@define(eq=False)
class _Copy:
    """The location of one copy of a chunk in the queue. Other processes may have written more."""

    key: str = ""
    parent_key: str = ""
    witness: WitnessRow | None = None


@define
class ChunkPlan:
    """The writes and checks that put the chunks of some rows into the queue.

    Attributes:
        keys: The key of each new chunk, and of each that the rows or new chunks refer to, by id.
        new: The chunks to write, parents first.
        witnesses: The rows that must still exist after the new rows have pinned their chunks.
    """

    keys: dict[str, str] = Factory(dict)
    new: list[tuple[Chunk, ChunkCell]] = Factory(list)
    witnesses: set[WitnessRow] = Factory(set)


class ChunkIndex:
    """One process's index of the token chunks in TransferQueue.

    It maps chunks to their keys and back, as long as a recent row or any caller holds them.

    Attributes:
        by_key: The chunks that need not be read again. A key's content never changes.
    """

    def __init__(self) -> None:
        self.tree = PrefixTree()
        self.by_key = WeakValueDictionary[str, Chunk]()
        self._by_id = WeakValueDictionary[str, _Copy]()
        self._copies = WeakKeyDictionary[Chunk, _Copy]()
        self._recent = OrderedDict[str, tuple[list[Chunk], int]]()
        self._recent_bytes = 0

    def is_recent(self, row_key: str) -> bool:
        """Return whether this row's token chunks are still cached in memory."""
        return row_key in self._recent

    def plan(self, chunks: Iterable[Chunk]) -> ChunkPlan:
        """Decide which token chunks and ancestors are already stored, and which to write."""
        plan = ChunkPlan()
        for last in chunks:
            chunk: Chunk | None = last
            missing = []
            while chunk is not None and chunk.id not in plan.keys:
                copy = self._by_id.get(chunk.id)
                if copy is not None and copy.witness is not None and not copy.witness.is_gone:
                    plan.keys[chunk.id] = copy.key
                    plan.witnesses.add(copy.witness)
                    break
                missing.append(chunk)
                chunk = chunk.parent
            for new in reversed(missing):
                ancestors = self._ancestors(new, plan.keys)
                key = plan.keys[new.id] = chunk_key(ancestors[0] if ancestors else "")
                plan.new.append((new, ChunkCell(key, ancestors, new.start, new.data)))
        return plan

    def add(self, chunk: Chunk, cell: ChunkCell) -> None:
        """Cache a stored token chunk. It is reused only once a committed row refers to it."""
        self.by_key[cell.key] = chunk
        self._copies[chunk] = copy = self._by_id.setdefault(chunk.id, _Copy())
        copy.key, copy.witness = cell.key, None
        copy.parent_key = cell.ancestors[0] if cell.ancestors else ""

    def record_rows(self, rows: list[tuple[WitnessRow, Mapping[str, Chunk]]]) -> None:
        """Record committed rows, each with the chunks that it refers to by key."""
        visited = set[str]()
        for witness, chunks in reversed(rows):
            for key, chunk in chunks.items():
                self._set_witness(witness, key, chunk, visited)
        for witness, chunks in rows:
            self._remember(witness.key, list(chunks.values()))

    def _set_witness(
        self, witness: WitnessRow, key: str, chunk: Chunk | None, visited: set[str]
    ) -> None:
        """Record that this row keeps a token chunk and its ancestors from being deleted."""
        while chunk is not None and key not in visited:
            visited.add(key)
            copy = self._by_id.get(chunk.id)
            if copy is None or copy.key != key:  # This row keeps another copy alive.
                return
            copy.witness, key, chunk = witness, copy.parent_key, chunk.parent

    def _remember(self, row_key: str, chunks: list[Chunk]) -> None:
        """Keep a row's chunks in memory, evicting the oldest rows beyond `RECENT_BYTES`."""
        size_bytes = ROW_BYTES + sum(len(chunk.data) for chunk in chunks)
        self._recent_bytes += size_bytes - self._recent.pop(row_key, ((), 0))[1]
        self._recent[row_key] = chunks, size_bytes
        while self._recent_bytes > RECENT_BYTES:
            self._recent_bytes -= self._recent.popitem(last=False)[1][1]

    def _ancestors(self, chunk: Chunk, planned: Mapping[str, str]) -> list[str]:
        """Return the keys of the token blocks 1, 2, 4, ... places before this one in its sequence.

        `planned` has the keys of the blocks that are about to be written, by id.
        """
        keys, distance, ancestor = [], 1, chunk.parent
        while ancestor is not None:
            if distance.bit_count() == 1:
                if ancestor.id in planned:
                    keys.append(planned[ancestor.id])
                elif copy := self._by_id.get(ancestor.id):
                    keys.append(copy.key)
            distance, ancestor = distance + 1, ancestor.parent
        return keys


async def sweep() -> int:
    """Delete the blocks of token ids (chunks) that no row uses, and return how many remain.

    Concurrent writes are safe. A writer lists its chunks in its row's metadata before it writes
    them, and TransferQueue lists all partitions at one instant. So a chunk that no listed row needs
    will never be used again.
    """
    # Take a lock. If two processes cleared the same key, the second might clear a new row that
    # reuses its index.
    lock = f"{LOCK}{time.time()} {cells.unique_name()}"
    try:
        await calls.find(CHUNKS, [lock], create=True)
        listed = await calls.list_tags()
        keys = list(listed.pop(CHUNKS, ()))
        locks = [key for key in keys if key.startswith(LOCK) and not _has_expired(key)]
        if locks[:1] != [lock]:  # Keys are listed in the order of their creation.
            return len(keys)
        reachable = _reachable(keys, listed)
        garbage = [key for key in keys if cells.name_of(key) not in reachable and key not in locks]
        for batch in batches(garbage):
            await tq.async_kv_clear(batch, CHUNKS)
        return len(keys) - len(garbage) - len(locks)
    finally:
        await tq.async_kv_clear([lock], CHUNKS)


def _has_expired(lock: str) -> bool:
    """Return whether a garbage collection lock has expired, going by the timestamp in its key."""
    return time.time() - float(lock.split()[1]) > LOCK_EXPIRY_S


def _reachable(chunk_keys: list[str], rows: Mapping[str, Mapping[str, Tag]]) -> set[str]:
    """Return the names of the chunks that some row refers to, and of their ancestors."""
    parents = {cells.name_of(key): cells.parent_name_of(key) for key in chunk_keys}
    wanted = [
        name for tags in rows.values() for tag in tags.values() for name in cells.references(tag)
    ]
    reachable = set[str]()
    while wanted:
        if (name := wanted.pop()) in parents and name not in reachable:
            reachable.add(name)
            wanted.append(parents[name])
    return reachable


async def _overwritten(
    partition: str, tags: Mapping[str, Tag], stored: Mapping[str, RowCell]
) -> list[str]:
    """Return the keys whose cell and tag are from different puts, although no put is in progress.

    TransferQueue cannot refuse a message of a writer that has died or given up.
    """
    versions = {key: cells.version_of(tag) for key, tag in tags.items() if PIN not in tag}
    suspects = [
        key for key in versions if key not in stored or stored[key].version != versions[key]
    ]
    if not suspects:
        return []
    now = (await calls.find(partition, suspects)).tags
    return [
        key
        for key, tag in now.items()
        if PIN not in tag and cells.is_packed(tag) and cells.version_of(tag) == versions[key]
    ]


@frozen(eq=False)
class _Put:
    """A queued write of rows, with the future on which its caller waits."""

    partition: str
    rows: TaggedRows
    base_key: str | None
    refused: asyncio.Future[set[str]]


class PackedRows:
    """Stores each row in TransferQueue as one value, sharing blocks of token ids (chunks).

    Attributes:
        unreadable: The versions of rows that a late write has hit, or whose chunks other code
            has deleted.
        released: How many references to chunks this plane has dropped since its last sweep.
    """

    def __init__(self, timeout_s: float) -> None:
        self.unreadable = set[str]()
        self.released = 0
        self._timeout_s = timeout_s
        self._index = ChunkIndex()
        self._waiting: list[_Put] = []
        self._writer: asyncio.Task[None] | None = None
        self._chunks_after_sweep = 0

    async def put(self, partition: str, rows: TaggedRows, base_key: str | None = None) -> set[str]:
        """Store rows, batched with those of concurrent calls.

        Args:
            partition: Where to store them.
            rows: At most `BATCH_ROWS` rows, each with its tag.
            base_key: The key of an earlier model call's row that probably has the same prefix.

        Returns:
            The keys that were skipped because they already have plain columns, which TransferQueue
            would not remove.
        """
        put = _Put(partition, rows, base_key, asyncio.get_running_loop().create_future())
        self._waiting.append(put)
        if self._writer is None or self._writer.done():
            self._writer = asyncio.create_task(self._write_waiting())
        return await put.refused

    async def read(
        self, partition: str, keys: Sequence[str]
    ) -> tuple[KeyLookup, dict[str, PackedRow]]:
        """Look up these keys, and read the rows that are stored as one encoded value.

        Returns:
            The lookup of all rows that exist, and the decoded rows by key. A row whose token ids
            are missing, or that a late write has hit, is not decoded.
        """
        found = await calls.find(partition, keys)
        packed = [key for key, tag in found.tags.items() if cells.is_packed(tag)]
        lookup = found if len(packed) == len(found.tags) else None
        stored = {
            key: RowCell(*fields)
            for key, fields in (await calls.read_cells(partition, packed, lookup)).items()
        }
        for key in await _overwritten(partition, {key: found.tags[key] for key in packed}, stored):
            self.unreadable.add(cells.version_of(found.tags[key]))
            stored.pop(key, None)
        wanted = {key for cell in stored.values() for key in cell.chunk_ids}
        chunks = await self._fetch_chunks(wanted)
        rows, seen = {}, list[tuple[WitnessRow, Mapping[str, Chunk]]]()
        for cell in stored.values():
            if (row := cell.row(chunks)) is None:
                self.unreadable.add(cells.version_of(found.tags[cell.key]))
                continue
            rows[cell.key] = row
            witness = WitnessRow(partition, cell.key, cell.version)
            seen.append((witness, {key: chunks[key] for key in cell.chunk_ids}))
        self._index.record_rows(seen)
        return found, rows

    async def clear(self, partition: str, keys: list[str]) -> None:
        """Delete these rows, whether they are stored as one value or as ordinary columns."""
        client = tq.get_client()
        meta = await client.async_kv_retrieve_meta(keys, partition, create=False)
        self.released += sum(len(cells.references(tag)) for tag in meta.custom_meta)
        if meta.size:  # TransferQueue logs a warning otherwise.
            await client.async_clear_samples(meta)

    @property
    def is_sweep_due(self) -> bool:
        """Whether enough rows were deleted to make a scan for unused token chunks worthwhile."""
        return self.released >= max(MIN_SWEPT, self._chunks_after_sweep // 2)

    async def sweep(self) -> None:
        """Delete the token chunks that no row refers to."""
        self.released = 0
        self._chunks_after_sweep = await sweep()

    async def _write_waiting(self) -> None:
        """Write the queued puts in batches, and pass each caller its result or error."""
        while puts := self._next_batch():
            rows = {key: row for put in puts for key, row in put.rows.items()}
            base_keys = {put.base_key for put in puts if put.base_key}
            try:
                async with asyncio.timeout(self._timeout_s):
                    refused = await self._write(puts[0].partition, rows, base_keys)
            except Exception as error:  # noqa: BLE001  The callers raise it.
                for put in puts:
                    with contextlib.suppress(asyncio.InvalidStateError):
                        put.refused.set_exception(error)
            else:
                for put in puts:
                    with contextlib.suppress(asyncio.InvalidStateError):
                        put.refused.set_result(refused & put.rows.keys())

    def _next_batch(self) -> list[_Put]:
        """Dequeue the oldest `put` calls that share a partition, dropping any cancelled calls."""
        waiting = [put for put in self._waiting if not put.refused.done()]
        same_partition = (put for put in waiting if put.partition == waiting[0].partition)
        puts = list(islice(same_partition, BATCH_ROWS))
        taken = set(puts)
        self._waiting = [put for put in waiting if put not in taken]
        return puts

    async def _write(self, partition: str, rows: TaggedRows, base_keys: set[str]) -> set[str]:
        """Write rows, retrying until done. Return the keys skipped for having ordinary columns.

        `base_keys` names stored rows that probably begin with the same tokens.
        """
        unknown = [key for key in base_keys if not self._index.is_recent(key)]
        while True:
            # The tree has only weak references, so hold the base rows while packing.
            bases = await self.read(CAPTURE, unknown) if unknown else None
            rows = {key: (tag, pack_row(row, self._index.tree)) for key, (tag, row) in rows.items()}
            del bases
            found = await calls.find(partition, list(rows), create=True)
            plain = await calls.plain_columns(partition, found)
            if refused := {key for key, index in found.indexes.items() if index in plain}:
                rest = {key: row for key, row in rows.items() if key not in refused}
                return refused | await self._write(partition, rest, base_keys) if rest else refused
            if await self._commit(partition, rows, found):
                return set()
            unknown = list(base_keys)  # A restore may have put the same rows with other chunks.

    async def _commit(self, partition: str, rows: TaggedRows, found: KeyLookup) -> bool:
        """Write and tag the rows. Return False if a row they rely on was cleared or overwritten."""
        chunks = {key: chunks_of(row) for key, (_, row) in rows.items()}
        plan = self._index.plan(chunk for row_chunks in chunks.values() for chunk in row_chunks)
        stored = [RowCell.of(key, row, plan.keys) for key, (_, row) in rows.items()]
        # The pin also tells readers that a cell may be newer than its tag.
        needs_pin = plan.keys or any(map(cells.is_packed, found.tags.values()))
        if needs_pin and not await self._pin_and_write_chunks(partition, found, stored, plan):
            return False
        await calls.write_cells(found, list(map(cells.encode, stored)))
        tags = []
        for cell, before in zip(stored, found.tags.values(), strict=True):
            tag = rows[cell.key][0]
            existing = {name: value for name, value in before.items() if name != PIN}
            tags.append({**existing, **tag, MARK: cell.mark(tag)})
            self.released += len(cells.references(before))
        await calls.write_tags(partition, found, tags)
        for chunk, chunk_cell in plan.new:
            self._index.add(chunk, chunk_cell)
        self._index.record_rows(
            [
                (
                    WitnessRow(partition, row_cell.key, row_cell.version),
                    {plan.keys[c.id]: c for c in chunks[row_cell.key]},
                )
                for row_cell in stored
            ]
        )
        return True

    async def _pin_and_write_chunks(
        self, partition: str, found: KeyLookup, stored: Sequence[RowCell], plan: ChunkPlan
    ) -> bool:
        """Protect the rows' token chunks from deletion, and write the new ones.

        Returns:
            False if a concurrent sweep may already have deleted one of them.
        """
        pinned = {}
        for cell, before in zip(stored, found.tags.values(), strict=True):
            # A failed put may have left its cell behind, so keep its pin.
            names = filter(None, [before.get(PIN), cells.chunk_names(cell.chunk_ids)])
            pinned[cell.key] = {**before, PIN: ",".join(names)}
        await calls.write_tags(partition, found, list(pinned.values()))
        if new := [cell for _, cell in plan.new]:
            # One request creates all keys, so that no sweep sees a chunk without its descendants.
            created = await calls.find(CHUNKS, [cell.key for cell in new], create=True)
            await calls.write_cells(created, list(map(cells.encode, new)))
        wanted = {partition: set(pinned)}
        for witness in plan.witnesses:
            wanted.setdefault(witness.partition, set()).add(witness.key)
        now = {name: await calls.find(name, list(keys)) for name, keys in wanted.items()}
        for witness in plan.witnesses:
            tag = now[witness.partition].tags.get(witness.key, {})
            witness.is_gone = not cells.is_packed(tag) or cells.version_of(tag) != witness.version
        tags, indexes = now[partition].tags, now[partition].indexes
        return not any(witness.is_gone for witness in plan.witnesses) and all(
            indexes.get(key) == index and tags[key].get(PIN) == pinned[key][PIN]
            for key, index in found.indexes.items()
        )

    async def _fetch_chunks(self, keys: Iterable[str]) -> dict[str, Chunk]:
        """Return those of these chunks that exist with all their ancestors, by key."""
        chunks, fetched, requested = dict[str, Chunk](), list[ChunkCell](), set[str]()
        wanted = set(keys)
        while wanted:
            requested |= wanted
            chunks |= {
                key: cached for key in wanted if (cached := self._index.by_key.get(key)) is not None
            }
            new = [
                ChunkCell(*fields)
                for batch in batches(wanted - chunks.keys())
                for fields in (await calls.read_cells(CHUNKS, batch)).values()
            ]
            fetched += new
            wanted = {key for cell in new for key in cell.ancestors} - requested
        cells.build_chunks(fetched, chunks)
        for cell in fetched:
            if cell.key in chunks:
                self._index.add(chunks[cell.key], cell)
        self._index.tree.adopt(chunks.values())
        return chunks
