"""Archive files in a bucket. Each has an index, so that one rollout can be read on its own.

An object cannot grow, so the new lines of a file are uploaded as *tails*, which are named after the
file and their offset. The complete file later replaces them.
"""

from __future__ import annotations

import contextlib
import io
import re
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from quiesce.participants.histories.archive import FOLDER, SEGMENT
from quiesce.participants.histories.found import Head
from quiesce.query.archive_files import ArchivedLine, Warn, lines_in, parse_lines
from quiesce.storage.disk import durable
from quiesce.storage.disk.tree import run_parallel
from quiesce.util.importing import missing_extra

if TYPE_CHECKING:
    from quiesce.storage.bucket.requests import Place

_Index = list[tuple[Head, int, int, int]]  # with each line's number, offset and size
_TAILS = f"{FOLDER}/tails"
# With its size in the name, a request that arrives late cannot replace a longer tail.
_TAIL = re.compile(rf"({SEGMENT.pattern})\.(\d{{1,18}})-\d+")


class _Piece(NamedTuple):
    """An object that has the bytes of a file from `begin` to `end`."""

    begin: int
    end: int
    name: str


class BucketArchive:
    """The folder `rollouts` below a URL or in a store. Its methods block, and raise OSError."""

    def __init__(self, place: Place) -> None:
        try:
            from quiesce.storage.bucket.requests import Bucket
        except ModuleNotFoundError as error:
            raise missing_extra("An archive in a bucket", "object-store", error) from error
        self._bucket = Bucket(place)
        self.name = self._bucket.name
        self._pieces: dict[str, list[_Piece]] = {}  # of the files that were listed with tails

    def files(self) -> dict[str, tuple[int, float]]:
        """Return the size and upload time of each file, by name."""
        objects = self._bucket.names(FOLDER)
        files = {
            name: (it.size_bytes, it.modified_s)
            for name, it in objects.items()
            if SEGMENT.fullmatch(name)
        }
        tails = sorted(
            (found[1], int(found[2]), name)
            for name in objects
            if (found := _TAIL.fullmatch(name.removeprefix("tails/")))
        )
        pieces: dict[str, list[_Piece]] = {}
        for file, begin, name in tails:
            size_bytes, _ = files.get(file, (0, 0))
            end = begin + objects[name].size_bytes
            if begin <= size_bytes < end:
                start = [_Piece(0, size_bytes, f"{FOLDER}/{file}")] if size_bytes else []
                pieces.setdefault(file, start).append(_Piece(begin, end, f"{FOLDER}/{name}"))
                files[file] = end, objects[name].modified_s
        self._pieces = pieces
        return files

    def files_with_tails(self) -> set[str]:
        """Return the names of the files that had tails in the last call of `files`."""
        return set(self._pieces)

    def upload_tail(self, file: Path, offset: int) -> int:
        """Upload the complete lines after `offset`, and return where they end."""
        with file.open("rb") as opened:
            opened.seek(offset)
            data = opened.read()
        data = data[: data.rfind(b"\n") + 1]
        if data:
            name = f"{_TAILS}/{file.name}.{offset}-{len(data)}"
            self._bucket.upload(name, len(data), iter([data]))
        return offset + len(data)

    def upload(self, file: Path, size_bytes: int) -> None:
        """Upload the first `size_bytes` of a file, and their index, in place of its tails."""
        with file.open("rb") as opened:
            content = durable.read_open_file(opened.fileno(), file, size_bytes)
            self._bucket.upload(f"{FOLDER}/{file.name}", size_bytes, content)
        lines: _Index = [
            (line.head, line.number, line.offset, line.size_bytes)
            for line in lines_in(file, lambda _: None)
            if line.offset + line.size_bytes <= size_bytes
        ]
        index = msgspec.json.encode((size_bytes, lines))
        self._bucket.upload(_index_name(file.name), len(index), iter([index]))
        self._delete_tails([file.name])

    def delete(self, names: Collection[str]) -> None:
        """Delete files. Their indexes go first, so that a crash leaves none without its file."""
        self._bucket.delete(map(_index_name, names))
        self._bucket.delete(f"{FOLDER}/{name}" for name in names)
        self._delete_tails(names)

    def _delete_tails(self, files: Collection[str]) -> None:
        tails = filter(None, map(_TAIL.fullmatch, self._bucket.names(_TAILS)))
        self._bucket.delete(f"{_TAILS}/{tail[0]}" for tail in tails if tail[1] in files)

    def download(self, name: str, size_bytes: int) -> Iterator[bytes]:
        """Yield the content of a file that `files` has listed."""
        pieces = self._pieces.get(name)
        if pieces is None:
            yield from self._bucket.download(f"{FOLDER}/{name}", size_bytes)
            return
        ends = [piece.end for piece in pieces]
        ranges = zip([0, *ends], ends, strict=False)
        yield from run_parallel([partial(self._read_range, name, *each) for each in ranges])

    def _read_range(self, name: str, begin: int, end: int) -> bytes:
        """Return some complete lines of a file."""
        for piece in self._pieces.get(name, ()):
            if piece.begin <= begin and end <= piece.end:
                with contextlib.suppress(FileNotFoundError):  # The complete file has replaced it.
                    offset = piece.begin
                    return self._bucket.read_range(piece.name, begin - offset, end - offset)
        return self._bucket.read_range(f"{FOLDER}/{name}", begin, end)

    def lines_in(self, file: Path, size_bytes: int, warn: Warn) -> list[ArchivedLine]:
        """Return the lines of the uploaded `file`. Without a valid index, all of it is read."""
        with contextlib.suppress(ValueError, msgspec.MsgspecError):
            index = self._bucket.read(_index_name(file.name)) or b""
            indexed_bytes, lines = msgspec.json.decode(index, type=tuple[int, _Index])
            fits = all(0 <= offset < offset + size <= size_bytes for _, _, offset, size in lines)
            if fits and indexed_bytes == size_bytes:
                return [ArchivedLine(head, file, *position) for head, *position in lines]
        with contextlib.suppress(FileNotFoundError):
            content = b"".join(self.download(file.name, size_bytes))
            return list(parse_lines(io.BytesIO(content), file, warn))
        return []

    def read(self, line: ArchivedLine) -> tuple[bytes, str]:
        """Return a line, and the URL of its file."""
        data = self._read_range(line.file.name, line.offset, line.offset + line.size_bytes)
        return data, f"{self.name.rstrip('/')}/{FOLDER}/{line.file.name}"


def _index_name(name: str) -> str:
    return f"{FOLDER}/{name.removesuffix('.jsonl')}.index"
