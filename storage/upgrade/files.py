"""Reads the layouts of files that earlier releases used in a snapshot or a bucket."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec
from attrs import frozen

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import FileEntry, Location
from quiesce.util import strict

Located = Iterator[tuple[Any, Location]]


# -- records in several files, which an index lists (until 0.2.0) ---------------------------------


@frozen
class _Segment:
    """A line of an index. `dead` has the `[offset, length]` of the file's obsolete lines."""

    file: str
    dead: tuple[tuple[int, int], ...]


def index_name(records: str) -> str:
    return f"{records}.index.jsonl"


def indexed_records(snapshot: str, part: str, name: str, read: Callable[[str], Located]) -> Located:
    """Yield the records that the index of `name` lists. `read` yields those of one of the files."""
    folder = name[: name.rfind("/") + 1]  # Segments are next to their index.
    dead_lines = {}
    for number, (data, _) in enumerate(list(read(index_name(name))), start=1):
        try:
            segment = strict.read(_Segment, data, f"line {number}")
        except strict.BadInput as error:
            raise SnapshotRejected(snapshot, f"{part}/{index_name(name)}", str(error)) from error
        dead_lines[folder + segment.file] = dict(segment.dead)
    for file, dead in dead_lines.items():
        for record, location in read(file):
            if dead.pop(location.offset, None) != location.length:
                yield record, location
        if dead:
            why = f"its index names {len(dead)} lines that are not there"
            raise SnapshotRejected(snapshot, f"{part}/{file}", why)


# -- a bucket without layouts (until 0.2.0) -------------------------------------------------------


def bucket_layout(files: Iterable[FileEntry]) -> dict[str, tuple[str, int, int]]:
    """Return the only extent of each file, by its digest. Each file was an object of that name."""
    return {file.sha256: (file.sha256, 0, file.size_bytes) for file in files}


# -- a row log whose lines name each other by position (0.3.0, snapshot schema 2) -----------------

_Position = tuple[str, int, int]  # segment, offset and size
_Line = tuple[str, list[str], bytes, bytes]  # the key, the ids of its calls, the row, its chunks
_decode_head = msgspec.json.Decoder(tuple[str, list[Any], list[_Position], list[_Position]]).decode


def positions_name(partition: str) -> str:
    """Return the name of the records that list a partition's rows."""
    return f"{partition}_positions"


class RowsByPosition:
    """The rows of one partition. The store verifies their segments as whole files.

    Attributes:
        index: The id of each row's line, its tag and the location of its record, by its key.
    """

    def __init__(self, records: Located, open_file: Callable[[str], tuple[int, FileEntry]]) -> None:
        self._open_file = open_file
        self._positions: dict[str, _Position] = {}
        self.index: dict[str, tuple[str, str, Location]] = {}
        for record, location in records:
            (key, tag, *_), position = msgspec.convert(record, tuple[list[Any], _Position])
            self._positions[str(position)] = position
            self.index[str(key)] = str(position), tag, location

    def lines(self, ids: Iterable[str]) -> dict[str, _Line]:
        """Return these lines, and all that they are built from, by id."""
        lines: dict[str, _Line] = {}
        wanted = [self._positions[line_id] for line_id in ids]
        for position in wanted:
            if str(position) in lines:
                continue
            segment, offset, size_bytes = position
            fd, entry = self._open_file(segment)
            with open(fd, "rb") as file:
                if not 0 <= offset < offset + size_bytes <= entry.size_bytes:
                    raise ValueError(f"a row is outside of {segment}")
                file.seek(offset)
                checksum, _, content = file.read(size_bytes).partition(b" ")
            if checksum != b"%08x" % zlib.crc32(content):
                raise ValueError(f"a line of {segment} is damaged")
            head, row, chunks = content.split(b"\t")
            _, (key, *_), bases, calls = _decode_head(head)
            lines[str(position)] = key, list(map(str, calls)), row, chunks
            wanted += [*calls, *bases]
        return lines
