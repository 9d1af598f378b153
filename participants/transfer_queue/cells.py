"""The format of packed rows in TransferQueue.

A packed row is one cell of bytes in the column `PACKED`, because every column costs time in each
put. Its token ids are spans of chunks, which are rows of the partition `CHUNKS`. A chunk is written
once, under a random name that is never used again, so nothing that happens to one row can change
the tokens of another. Cells are pickles, like much of what TransferQueue sends and saves.
"""

from __future__ import annotations

import json
import os
import pickle
import random
from collections.abc import Iterable, Mapping, MutableMapping, Sequence
from typing import Any, NamedTuple

from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.plane import Tag
from quiesce.participants.data_plane.tokens import Chunk, ChunkSpan, TokenSpans
from quiesce.storage.upgrade import moved

PACKED = "_quiesce_packed"
CHUNKS = "_quiesce_tokens"
MARK = "_quiesce"  # quiesce's entry in the tag of a committed row
# The tag entry that protects a row's chunks from a sweep while the row is being written.
PIN = "_quiesce_pin"

_PACKED_MARK = "packed "
_NO_NAMES = " []"

# Seeded once, because `secrets` makes a system call for each name.
_random = random.Random()
os.register_at_fork(after_in_child=_random.seed)


class RowCell(NamedTuple):
    """An entire row as one TransferQueue value, with references to shared blocks of token ids.

    Attributes:
        version: A name that is unique to the put that wrote it.
        columns: The row's columns, with None in place of token spans.
        spans: For each column, the chunk key, start and stop of each span.
        chunk_ids: The checksums of those chunks, by key.
    """

    key: str
    version: str
    columns: dict[str, Any]
    spans: dict[str, list[tuple[str, int, int]]]
    chunk_ids: dict[str, str]

    @staticmethod
    def of(key: str, row: PackedRow, chunk_keys: Mapping[str, str]) -> RowCell:
        """Convert a row to the single value that TransferQueue stores for it.

        Token ids become references to blocks that rows share. `key` is the row's TransferQueue key,
        and `chunk_keys` has the TransferQueue key of each block, by the block's id.
        """
        columns, spans, chunk_ids = dict(row), {}, dict[str, str]()
        for name, value in row.items():
            if type(value) is TokenSpans:
                columns[name] = None
                spans[name] = [
                    (chunk_keys[span.chunk.id], span.start, span.stop) for span in value.spans
                ]
                chunk_ids |= {chunk_keys[span.chunk.id]: span.chunk.id for span in value.spans}
        return RowCell(key, unique_name(), columns, spans, chunk_ids)

    def row(self, chunks: Mapping[str, Chunk]) -> PackedRow | None:
        """Rebuild the row from the blocks of token ids. None if one is missing or has changed."""
        for key, chunk_id in self.chunk_ids.items():
            if key not in chunks or chunks[key].id != chunk_id:
                return None
        return self.columns | {
            name: TokenSpans([ChunkSpan(chunks[key], start, stop) for key, start, stop in spans])
            for name, spans in self.spans.items()
        }

    def mark(self, tag: Tag) -> str:
        """Return the marker to store in the row's metadata once the row is completely written.

        The marker lists the row's version, its blocks of token ids, and the keys of `tag`, which is
        the user's metadata.
        """
        names = json.dumps(list(tag)) if tag else "[]"
        return f"{_PACKED_MARK}{self.version} {chunk_names(self.chunk_ids)} {names}"


class ChunkCell(NamedTuple):
    """A shared block of token ids (a chunk), as TransferQueue stores it.

    Attributes:
        ancestors: The keys of its parent and of some further ancestors. A reader fetches those
            together, instead of one generation at a time.
    """

    key: str
    ancestors: list[str]
    start: int
    data: bytes


def encode(cell: RowCell | ChunkCell) -> bytes:
    """Pickle a row's or chunk's fields for storage in TransferQueue."""
    return pickle.dumps(tuple(cell), protocol=5)


def decode(data: bytes) -> tuple[Any, ...]:
    """Unpickle the fields of a stored row or block of token ids. The first is its key."""
    fields: tuple[Any, ...] = moved.loads(data)
    return fields


def build_chunks(cells: Iterable[ChunkCell], chunks: MutableMapping[str, Chunk]) -> None:
    """Decode stored blocks of token ids, and add them to `chunks` by key.

    A block is skipped if an earlier block of its token sequence is missing.
    """
    for key, ancestors, start, data in sorted(cells, key=lambda cell: cell.start):
        if not ancestors or ancestors[0] in chunks:
            chunks[key] = Chunk(chunks[ancestors[0]] if ancestors else None, start, data)


def unique_name() -> str:
    """Return a random 72-bit name in hex."""
    return f"{_random.getrandbits(72):x}"


def chunk_key(parent_key: str) -> str:
    """Return a new key for a block of token ids, as `<name>.<parent's name>`.

    A listing of the keys then shows the whole tree of blocks.
    """
    return f"{unique_name()}.{name_of(parent_key)}"


def name_of(key: str) -> str:
    """Return the chunk's own name from its key, `<name>.<parent's name>`."""
    return key.partition(".")[0]


def parent_name_of(key: str) -> str:
    """Return the parent's name from a chunk's key, or "" if it has no parent."""
    return key.partition(".")[2]


def chunk_names(keys: Iterable[str]) -> str:
    """Return the names of the chunks with these keys, joined by commas."""
    return ",".join(map(name_of, keys))


def is_committed(stored: Tag) -> bool:
    """Return whether a row's TransferQueue tag shows that the row was completely written.

    The pin, which a writer sets beforehand to protect the row's token ids, does not count.
    """
    return len(stored) > (PIN in stored)


def is_packed(stored: Tag) -> bool:
    """Return whether this tag marks a row that is stored as one encoded value."""
    return str(stored.get(MARK, "")).startswith(_PACKED_MARK)


def is_bare_mark(stored: Tag) -> bool:
    """Return whether a row's metadata has only quiesce's marker for a row stored as one value."""
    mark = stored.get(MARK)
    return len(stored) == 1 and type(mark) is str and mark.endswith(_NO_NAMES)


def version_of(stored: Tag) -> str:
    """Return the random id that changes at each write of a row, from the row's stored tag."""
    return str(stored[MARK].split(" ", 2)[1])


def tag_names(stored: Tag) -> Sequence[str]:
    """Return the names of the caller's entries in the tag of a packed row."""
    mark = stored[MARK]
    return () if mark.endswith(_NO_NAMES) else json.loads(mark.split(" ", 3)[3])


def references(stored: Tag) -> list[str]:
    """Return the names of the blocks of token ids that a row's tag protects from deletion."""
    committed = stored[MARK].split(" ", 3)[2] if is_packed(stored) else ""
    return [name for name in f"{committed},{stored.get(PIN, '')}".split(",") if name]
