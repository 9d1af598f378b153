"""A file of lines that one process appends to, and that people and their tools read (F13)."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from pathlib import Path

from quiesce.storage.disk import durable
from quiesce.storage.disk.appender import LineAppender, append_durably, in_own_thread
from quiesce.util import portable

CLOSE_TIMEOUT_S = 5.0
PRIVATE = 0o600  # the same mode as the snapshots beside the file


def open_private(path: Path) -> int:
    return os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, PRIVATE)


def open_inheriting(path: Path) -> int:
    """Open a file without following a link. A new one gets its folder's access (F7)."""
    with durable.closing(durable.open_below(path.parent, ())) as folder:
        with contextlib.suppress(FileNotFoundError):
            return durable.append_to(path, folder)
        durable.close(durable.create_file(path, folder))
        return durable.append_to(path, folder)


class LineFile:
    """Keeps appended lines in memory until they are synced. Reading never changes the file.

    `append` and `read` may be called while another thread syncs.
    """

    def __init__(self, path: Path, opener: Callable[[Path], int] = open_private) -> None:
        self.path = path
        self._opener = opener
        self._fd = -1
        self._synced_bytes = 0
        self._unsynced = bytearray()
        self._failed_at: int | None = None  # the file's size before a write that has failed
        self._buffer_lock = threading.Lock()
        self._disk_lock = threading.RLock()
        self._appender = LineAppender[bytes](in_own_thread(lambda _: self.sync()), path)

    @property
    def size_bytes(self) -> int:
        with self._buffer_lock:
            return self._synced_bytes + len(self._unsynced)

    def open(self) -> None:
        """Open the file for reading and appending, creating it if needed."""
        if self._fd < 0:
            self._fd = self._opener(self.path)
            self._synced_bytes = os.fstat(self._fd).st_size

    def open_after_last_line(self) -> None:
        """Like `open`, but begin a new line if a crash has torn the last one."""
        self.open()
        if self.size_bytes and self.read(self.size_bytes - 1, 1) != b"\n":
            self.append(b"\n")

    def close(self) -> None:
        """Close the file, unless a sync hangs. What is not synced yet is not written."""
        if self._disk_lock.acquire(timeout=CLOSE_TIMEOUT_S):
            durable.close(self._fd)
            self._fd = -1
            self._disk_lock.release()

    def lines(self) -> Iterator[bytes]:
        """Yield the lines on the disk. Any may be damaged, and the last may lack its newline."""
        with open(self.path, "rb") as file:
            yield from file

    def read(self, offset: int, size: int) -> bytes:
        with self._buffer_lock:
            if (start := offset - self._synced_bytes) >= 0:
                return bytes(self._unsynced[start : start + size])
        return os.pread(self._fd, size, offset)

    def append(self, data: bytes) -> int:
        """Add lines for the next `sync` or `flush` to write, and return their offset."""
        with self._buffer_lock:
            self._unsynced += data
            return self._synced_bytes + len(self._unsynced) - len(data)

    async def flush(self) -> None:
        """Return once the appended lines are durable, however long the disk refuses them."""
        if self._unsynced:
            await self._appender.append(())

    def sync(self) -> None:
        """Make the appended lines durable. After an OSError, the next call writes them again."""
        with self._disk_lock:
            if data := bytes(self._unsynced):
                self.open()
                offset = self.write(data)
                with self._buffer_lock:
                    del self._unsynced[: len(data)]
                    self._synced_bytes = offset + len(data)

    def write(self, data: bytes) -> int:
        """Durably append all or none of lines that the caller retains. Return their offset."""
        return self.write_pieces([data])

    def write_pieces(self, pieces: Iterable[bytes]) -> int:
        """Like `write`, for lines that come in at least one piece. Each piece is synced."""
        self._undo_failed_write()
        self._failed_at = os.fstat(self._fd).st_size
        try:
            if not self._failed_at:
                durable.fsync_root(self.path.parent)
            offsets = [append_durably(self._fd, piece, self.path) for piece in pieces]
        except OSError:
            with contextlib.suppress(OSError):
                self._undo_failed_write()
            raise
        self._failed_at = None
        return offsets[0]

    def _undo_failed_write(self) -> None:
        if self._failed_at is not None and self._failed_at < os.fstat(self._fd).st_size:
            os.ftruncate(self._fd, self._failed_at)

    def replace(self, lines: Iterable[bytes]) -> None:
        """Replace the content on the disk with these lines, atomically and durably."""
        with self._disk_lock:
            write_atomically(self.path, lines)
            self._failed_at = None
            self.close()
            self.open()

    def back_up(self, label: str = "") -> Path:
        """Copy the file, byte for byte, to the first free name such as `results.1.jsonl`."""
        names = (self.path.with_suffix(f".{label}{n}{self.path.suffix}") for n in count(1))
        backup = next(path for path in names if not path.exists())
        write_atomically(backup, self.lines())
        return backup


def write_atomically(path: Path, lines: Iterable[bytes]) -> None:
    """Give a private file this content. A crash or an error leaves the old one or the new one."""
    draft = path.with_name(f"{path.name}.tmp")
    try:
        with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, PRIVATE), "wb") as file:
            file.writelines(lines)
            file.flush()
            os.fsync(file.fileno())
            portable.flush_drive(file.fileno())
        draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)
    durable.fsync_root(path.parent)
