"""One process's index of the token chunks in TransferQueue."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from weakref import WeakKeyDictionary, WeakValueDictionary

from attrs import Factory, define

from quiesce.participants.data_plane.tokens import Chunk, PrefixTree
from quiesce.participants.transfer_queue.cells import ChunkCell, chunk_key

RECENT_BYTES = 32 * 2**20
# The size charged for each row in addition to its new tokens. It also limits the number of recent
# rows.
ROW_BYTES = 4096


@define(eq=False)
class Witness:
    """A committed row that refers to a chunk. No sweep deletes the chunk while that row exists."""

    partition: str
    key: str
    version: str
    is_gone: bool = False


@define(eq=False)
class _Copy:
    """The location of one copy of a chunk in the queue. Other processes may have written more."""

    key: str = ""
    parent_key: str = ""
    witness: Witness | None = None


@define
class Plan:
    """The writes and checks that put the chunks of some rows into the queue.

    Attributes:
        keys: The key of each new chunk, and of each that the rows or new chunks refer to, by id.
        new: The chunks to write, parents first.
        witnesses: The rows that must still exist after the new rows have pinned their chunks.
    """

    keys: dict[str, str] = Factory(dict)
    new: list[tuple[Chunk, ChunkCell]] = Factory(list)
    witnesses: set[Witness] = Factory(set)


class ChunkIndex:
    """Maps chunks to their keys and back, as long as a recent row or any caller holds them.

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

    def plan(self, chunks: Iterable[Chunk]) -> Plan:
        """Decide which of these chunks and their ancestors can be reused, and which to write."""
        plan = Plan()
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
        """Record a chunk that was read or written. It is not shared until it has a witness."""
        self.by_key[cell.key] = chunk
        self._copies[chunk] = copy = self._by_id.setdefault(chunk.id, _Copy())
        copy.key, copy.witness = cell.key, None
        copy.parent_key = cell.ancestors[0] if cell.ancestors else ""

    def saw(self, rows: list[tuple[Witness, Mapping[str, Chunk]]]) -> None:
        """Record committed rows, each with the chunks that it refers to by key."""
        visited = set[str]()
        for witness, chunks in reversed(rows):
            for key, chunk in chunks.items():
                self._vouch(witness, key, chunk, visited)
        for witness, chunks in rows:
            self._remember(witness.key, list(chunks.values()))

    def _vouch(self, witness: Witness, key: str, chunk: Chunk | None, visited: set[str]) -> None:
        """Record this row as the witness of a chunk and its ancestors."""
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
        """Return the keys of the ancestors that are 1, 2, 4, ... generations away."""
        keys, distance, ancestor = [], 1, chunk.parent
        while ancestor is not None:
            if distance.bit_count() == 1:
                if ancestor.id in planned:
                    keys.append(planned[ancestor.id])
                elif copy := self._by_id.get(ancestor.id):
                    keys.append(copy.key)
            distance, ancestor = distance + 1, ancestor.parent
        return keys
