"""Reads the layouts of files that earlier releases used in a snapshot or a bucket."""

from __future__ import annotations

import gzip
import zlib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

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


def record_files(name: str) -> tuple[str, str]:
    """Return the names of the file and of the index, either of which may have these records."""
    return f"{name}.jsonl", f"{name}.index.jsonl"


def records_in_files(
    snapshot: str, part: str, name: str, paths: Container[str], read: Callable[[str], Located]
) -> Located:
    """Yield the records of `name`. `paths` are the part's files, and `read` reads one of them."""
    single_file, index = record_files(name)
    if f"{part}/{index}" not in paths:
        yield from read(single_file)
        return
    folder = name[: name.rfind("/") + 1]  # Segments are next to their index.
    dead_lines = {}
    for number, (data, _) in enumerate(list(read(index)), start=1):
        try:
            segment = strict.read(_Segment, data, f"line {number}")
        except strict.BadInput as error:
            raise SnapshotRejected(snapshot, f"{part}/{index}", str(error)) from error
        dead_lines[folder + segment.file] = dict(segment.dead)
    for file, dead in dead_lines.items():
        for record, location in read(file):
            if dead.pop(location.offset, None) != location.length:
                yield record, location
        if dead:
            why = f"its index names {len(dead)} lines that are not there"
            raise SnapshotRejected(snapshot, f"{part}/{file}", why)


# -- a bucket without layouts (until 0.2.0) -------------------------------------------------------


def bucket_layout(
    stored: bytes | None, files: Iterable[FileEntry], full_name: Callable[[str], str]
) -> bytes:
    """Return the stored layout, or else one in which each file is an object named by its digest."""
    if stored is not None:
        return stored
    layout = {
        file.sha256: [(full_name(file.sha256), 0, file.size_bytes)] if file.size_bytes else []
        for file in files
    }
    return gzip.compress(msgspec.json.encode(layout), compresslevel=1)


# -- a row log whose lines name each other by position (0.3.0, snapshot schema 2) -----------------

_Position = tuple[str, int, int]  # segment, offset and size
_Line = tuple[str, Sequence[str], bytes, bytes]  # the key, ids of its calls, the row, its chunks
_decode_head = msgspec.json.Decoder(tuple[str, list[Any], list[_Position], list[_Position]]).decode


class RowLog(Protocol):
    def listed(self, partition: str) -> Iterable[tuple[str, str, str, Location]]:
        """Return each row's key, the id of its line, its tag and the location of its record."""

    def lines(self, ids: Iterable[str]) -> Mapping[str, _Line]:
        """Return these lines, and all that they are built from, by id."""


class _Folder(Protocol):
    def located(self, name: str) -> Located: ...

    def open_file(self, name: str) -> tuple[int, FileEntry]: ...


def row_log(
    saved: _Folder, has_records: Callable[[str], bool], present: Callable[[], RowLog] | None
) -> Callable[[], RowLog] | None:
    """Return what opens the snapshot's row log, which is `present` unless the log is an old one."""
    return partial(_RowsByPosition, saved) if has_records("train_positions") else present


class _RowsByPosition:
    """A `RowLog` whose segments the store verifies as whole files."""

    def __init__(self, saved: _Folder) -> None:
        self._saved = saved
        self._positions: dict[str, _Position] = {}

    def listed(self, partition: str) -> Iterator[tuple[str, str, str, Location]]:
        for record, location in self._saved.located(f"{partition}_positions"):
            (key, tag, *_), position = msgspec.convert(record, tuple[list[Any], _Position])
            self._positions[str(position)] = position
            yield str(key), str(position), tag, location

    def lines(self, ids: Iterable[str]) -> dict[str, _Line]:
        lines: dict[str, _Line] = {}
        wanted = [self._positions[line_id] for line_id in ids]
        for position in wanted:
            if str(position) in lines:
                continue
            segment, offset, size_bytes = position
            fd, entry = self._saved.open_file(segment)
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
