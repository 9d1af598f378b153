"""Archive files in a bucket. Each has an index, so that one rollout can be read on its own."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Collection
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from quiesce._query.archive_files import ArchivedLine, Warn, lines_in, parse_lines
from quiesce.fsm.ports.importing import missing_extra
from quiesce.participants.histories.archive import FOLDER, SEGMENT
from quiesce.participants.histories.found import Head
from quiesce.storage.disk import durable

if TYPE_CHECKING:
    from quiesce.storage.bucket.requests import Place

_Index = list[tuple[Head, int, int, int]]  # with each line's number, offset and size


class BucketArchive:
    """The folder `rollouts` below a URL or in a store. Its methods block, and raise OSError."""

    def __init__(self, place: Place) -> None:
        try:
            from quiesce.storage.bucket.requests import Bucket
        except ModuleNotFoundError as error:
            raise missing_extra("An archive in a bucket", "object-store", error) from error
        self._bucket = Bucket(place)
        self.name = self._bucket.name

    def files(self) -> dict[str, tuple[int, float]]:
        """Return the size and upload time of each file, by name."""
        found = self._bucket.names(FOLDER).items()
        return {
            name: (it.size_bytes, it.modified_s) for name, it in found if SEGMENT.fullmatch(name)
        }

    def upload(self, file: Path, size_bytes: int) -> None:
        """Upload the first `size_bytes` of a file, and then their index."""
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

    def delete(self, names: Collection[str]) -> None:
        """Delete files. Their indexes go first, so that a crash leaves none without its file."""
        self._bucket.delete(map(_index_name, names))
        self._bucket.delete(f"{FOLDER}/{name}" for name in names)

    def lines_in(self, file: Path, size_bytes: int, warn: Warn) -> list[ArchivedLine]:
        """Return the lines of the uploaded `file`. Without a valid index, all of it is read."""
        with contextlib.suppress(ValueError, msgspec.MsgspecError):
            index = self._bucket.read(_index_name(file.name)) or b""
            indexed_bytes, lines = msgspec.json.decode(index, type=tuple[int, _Index])
            fits = all(0 <= offset < offset + size <= size_bytes for _, _, offset, size in lines)
            if fits and indexed_bytes == size_bytes:
                return [ArchivedLine(head, file, *position) for head, *position in lines]
        with contextlib.suppress(FileNotFoundError):
            content = b"".join(self._bucket.download(f"{FOLDER}/{file.name}", size_bytes))
            return list(parse_lines(io.BytesIO(content), file, warn))
        return []

    def read(self, line: ArchivedLine) -> tuple[bytes, str]:
        """Return a line, and the URL of its file."""
        name = f"{FOLDER}/{line.file.name}"
        data = self._bucket.read_range(name, line.offset, line.offset + line.size_bytes)
        return data, f"{self.name.rstrip('/')}/{name}"


def _index_name(name: str) -> str:
    return f"{FOLDER}/{name.removesuffix('.jsonl')}.index"
