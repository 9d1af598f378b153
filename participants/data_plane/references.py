"""Tracks which token chunks a snapshot needs for its rows."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import filterfalse

from quiesce.participants.data_plane.tokens import Chunk


class ChunkReferences:
    """Counts the references of saved rows to chunks, so that a save need not visit all rows.

    Attributes:
        chunks: The chunks that rows refer to, and their ancestors, by id.
    """

    def __init__(self) -> None:
        self.chunks: dict[str, Chunk] = {}
        self._counts = Counter[str]()
        self._of_rows = defaultdict[str, dict[str, Sequence[Chunk]]](dict)

    def update(self, partition: str, rows: Mapping[str, Sequence[Chunk]]) -> None:
        """Record the chunks that these rows refer to, in place of their earlier ones."""
        known = self._of_rows[partition]
        for key, chunks in rows.items():
            for chunk in chunks:
                self._acquire(chunk)
            for chunk in known.get(key, ()):
                self._release(chunk)
            known[key] = chunks

    def retain(self, partition: str, present: Mapping[str, object]) -> set[str]:
        """Forget the rows that are not present. Return the present keys that are unknown here."""
        known = self._of_rows[partition]
        for key in list(filterfalse(present.__contains__, known)):
            for chunk in known.pop(key):
                self._release(chunk)
        if len(known) == len(present):
            return set()
        return set(filterfalse(known.__contains__, present))

    def _acquire(self, chunk: Chunk | None) -> None:
        """Count a reference to a chunk. A new chunk also counts as one to its parent."""
        while chunk is not None:
            self._counts[chunk.id] += 1
            if chunk.id in self.chunks:
                return
            self.chunks[chunk.id], chunk = chunk, chunk.parent

    def _release(self, chunk: Chunk | None) -> None:
        """Drop a reference to a chunk, and forget it and any ancestors that become unused."""
        while chunk is not None:
            self._counts[chunk.id] -= 1
            if self._counts[chunk.id]:
                return
            del self._counts[chunk.id], self.chunks[chunk.id]
            chunk = chunk.parent
