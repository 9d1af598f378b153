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
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice

import transfer_queue as tq
from attrs import frozen

from quiesce.participants.data_plane.packed import PackedRow, chunks_of, pack_row
from quiesce.participants.data_plane.plane import BATCH_ROWS, CAPTURE, Tag, batches
from quiesce.participants.data_plane.tokens import Chunk
from quiesce.participants.transfer_queue import calls, cells, sweeping
from quiesce.participants.transfer_queue.calls import Found
from quiesce.participants.transfer_queue.cells import CHUNKS, MARK, PIN, ChunkCell, RowCell
from quiesce.participants.transfer_queue.chunk_index import ChunkIndex, Plan, Witness

MIN_SWEPT = 1024  # A sweep lists all keys, so wait until it could delete this many chunks.

TaggedRows = Mapping[str, tuple[Tag, PackedRow]]


@frozen(eq=False)
class _Put:
    partition: str
    rows: TaggedRows
    base_key: str | None
    refused: asyncio.Future[set[str]]


class PackedRows:
    """The packed rows of one plane.

    Attributes:
        unreadable: The versions of rows whose chunks other code deleted, bypassing the plane.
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
            base_key: A capture row that probably begins with the same tokens.

        Returns:
            The keys that were skipped because they already have plain columns, which TransferQueue
            would not remove.
        """
        put = _Put(partition, rows, base_key, asyncio.get_running_loop().create_future())
        self._waiting.append(put)
        if self._writer is None or self._writer.done():
            self._writer = asyncio.create_task(self._write_waiting())
        return await put.refused

    async def read(self, partition: str, keys: Sequence[str]) -> tuple[Found, dict[str, PackedRow]]:
        """Return the rows that exist, and the content of those that are packed and readable."""
        found = await calls.find(partition, keys)
        packed = [key for key, tag in found.tags.items() if cells.is_packed(tag)]
        lookup = found if len(packed) == len(found.tags) else None
        stored = [
            RowCell(*it) for it in (await calls.read_cells(partition, packed, lookup)).values()
        ]
        chunks = await self._chunks({key for cell in stored for key in cell.chunk_ids})
        rows, seen = {}, list[tuple[Witness, Mapping[str, Chunk]]]()
        for cell in stored:
            if (row := cell.row(chunks)) is None:
                self.unreadable.add(cells.version_of(found.tags[cell.key]))
                continue
            rows[cell.key] = row
            witness = Witness(partition, cell.key, cell.version)
            seen.append((witness, {key: chunks[key] for key in cell.chunk_ids}))
        self._index.saw(seen)
        return found, rows

    async def clear(self, partition: str, keys: list[str]) -> None:
        """Clear rows of any kind."""
        client = tq.get_client()
        meta = await client.async_kv_retrieve_meta(keys, partition, create=False)
        self.released += sum(len(cells.references(tag)) for tag in meta.custom_meta)
        if meta.size:  # TransferQueue logs a warning otherwise.
            await client.async_clear_samples(meta)

    @property
    def is_sweep_due(self) -> bool:
        """Whether enough rows were cleared that a sweep adds only a constant cost to each."""
        return self.released >= max(MIN_SWEPT, self._chunks_after_sweep // 2)

    async def sweep(self) -> None:
        """Delete the token chunks that no row refers to."""
        self.released = 0
        self._chunks_after_sweep = await sweeping.sweep()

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
        """Take the oldest waiting puts of one partition, except those that were cancelled."""
        waiting = [put for put in self._waiting if not put.refused.done()]
        alike = (put for put in waiting if put.partition == waiting[0].partition)
        puts = list(islice(alike, BATCH_ROWS))
        taken = set(puts)
        self._waiting = [put for put in waiting if put not in taken]
        return puts

    async def _write(self, partition: str, rows: TaggedRows, base_keys: set[str]) -> set[str]:
        """Write rows, retrying until they are committed. Return the keys that were skipped."""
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

    async def _commit(self, partition: str, rows: TaggedRows, found: Found) -> bool:
        """Write and tag the rows. Return False if a row they rely on was cleared or overwritten."""
        chunks = {key: chunks_of(row) for key, (_, row) in rows.items()}
        plan = self._index.plan(chunk for some in chunks.values() for chunk in some)
        stored = [RowCell.of(key, row, plan.keys) for key, (_, row) in rows.items()]
        if plan.keys and not await self._secure(partition, found, stored, plan):
            return False
        await calls.write_cells(found, list(map(cells.encode, stored)))
        tags = []
        for cell, before in zip(stored, found.tags.values(), strict=True):
            tag = rows[cell.key][0]
            kept = {name: value for name, value in before.items() if name != PIN}
            tags.append({**kept, **tag, MARK: cell.mark(tag)})
            self.released += len(cells.references(before))
        await calls.write_tags(partition, found, tags)
        for chunk, chunk_cell in plan.new:
            self._index.add(chunk, chunk_cell)
        self._index.saw(
            [
                (
                    Witness(partition, it.key, it.version),
                    {plan.keys[c.id]: c for c in chunks[it.key]},
                )
                for it in stored
            ]
        )
        return True

    async def _secure(
        self, partition: str, found: Found, stored: Sequence[RowCell], plan: Plan
    ) -> bool:
        """Pin the chunks and write the new ones. Return whether all are safe from a sweep."""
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

    async def _chunks(self, keys: Iterable[str]) -> dict[str, Chunk]:
        """Return those of these chunks that exist with all their ancestors, by key."""
        chunks, fetched, requested = dict[str, Chunk](), list[ChunkCell](), set[str]()
        wanted = set(keys)
        while wanted:
            requested |= wanted
            chunks |= {key: it for key in wanted if (it := self._index.by_key.get(key)) is not None}
            new = [
                ChunkCell(*fields)
                for some in batches(wanted - chunks.keys())
                for fields in (await calls.read_cells(CHUNKS, some)).values()
            ]
            fetched += new
            wanted = {key for cell in new for key in cell.ancestors} - requested
        cells.build_chunks(fetched, chunks)
        for cell in fetched:
            if cell.key in chunks:
                self._index.add(chunks[cell.key], cell)
        self._index.tree.adopt(chunks.values())
        return chunks
