"""A file of lines that only grows, and that a crash may leave with an incomplete last line."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path

PRIVATE = 0o600  # the same mode as the snapshots beside the file


class LineFile:
    """A file of appended lines that tolerates an incomplete last line after a crash."""

    def __init__(self, path: Path) -> None:
        self.path, self._descriptor, self._size = path, -1, 0

    def lines(self) -> Iterator[bytes]:
        """Yield each complete line, and then truncate the file after the last one."""
        size = 0
        with open(self.path, "rb") as file:
            for line in file:
                # After a power failure, a file can be longer than what reached the disk.
                if not line.endswith(b"\n") or b"\0" in line:
                    break
                size += len(line)
                yield line
        self.truncate(size)

    def append(self, data: bytes) -> int:
        """Append all of the data or none of it, and return its offset."""
        offset, rest = self._size, memoryview(data)
        try:
            while rest:
                rest = rest[os.write(self._descriptor, rest) :]
        except OSError as error:
            self.truncate(offset)
            error.filename = os.fspath(self.path)
            raise
        self._size += len(data)
        return offset

    def read(self, offset: int, size: int) -> bytes:
        return os.pread(self._descriptor, size, offset)

    def truncate(self, size: int) -> None:
        """Shorten the file to `size` bytes, if it is longer."""
        if size < os.fstat(self._descriptor).st_size:
            os.ftruncate(self._descriptor, size)
        self._size = size

    def replace(self, lines: Iterable[bytes]) -> None:
        """Replace the file's content with these lines, atomically."""
        draft = self.path.with_name(f"{self.path.name}.tmp")
        with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, PRIVATE), "wb") as file:
            file.writelines(lines)
            file.flush()
            os.fsync(file.fileno())
        draft.replace(self.path)
        self.close()
        self.open()

    def sync(self) -> None:
        """Flush the file to disk with fsync."""
        os.fsync(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def open(self) -> None:
        """Open the file for reading and appending, creating it if needed."""
        self._descriptor = os.open(self.path, os.O_RDWR | os.O_APPEND | os.O_CREAT, PRIVATE)
        self._size = os.fstat(self._descriptor).st_size
