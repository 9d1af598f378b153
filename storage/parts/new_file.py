"""Writes a file and computes its digest at the same time (F2.2)."""

from __future__ import annotations

import hashlib

from quiesce.fsm.ports.store import FileEntry
from quiesce.storage.disk import durable
from quiesce.storage.disk.cancellable import CancellableLock
from quiesce.storage.disk.writeback import begin_writeback

Data = bytes | bytearray | memoryview
BUFFER_BYTES = 1 << 20


class NewFile:
    """A new file that is hashed while it is written. It is valid only after `finish` returns.

    It takes ownership of `fd`, which must refer to an empty file.
    """

    def __init__(self, fd: int, path: str, lock: CancellableLock) -> None:
        self._fd = fd
        self._path, self._size_bytes, self._lock = path, 0, lock
        self._hash, self._buffer = hashlib.sha256(), bytearray()

    def write(self, data: Data) -> None:
        """Append data, buffering small writes. Raises OSError if writing was cancelled."""
        self._lock.check()
        if self._buffer or len(data) < BUFFER_BYTES:
            self._buffer += data
            data = self._buffer
        if (written := len(data)) >= BUFFER_BYTES:
            with self._lock:
                self.open()
                self._flush(data)
                begin_writeback(self._fd, self._size_bytes - written, written)

    # The caller must hold the lock for the methods below.

    def open(self) -> None:
        """Ensure that the file is open. Subclasses that open lazily override this."""

    def close(self) -> None:
        """Flush, fsync and close the file. After an OSError it must not be used (F1)."""
        self._flush(self._buffer)
        durable.point("file_written")
        fd, self._fd = self._fd, -1
        durable.fsync_and_close(fd, self._path)
        durable.point("sealed_file")

    def finish(self) -> FileEntry:
        """Close the file for the last time, and return its manifest entry."""
        self.open()
        self.close()
        return FileEntry(self._path, self._size_bytes, self._hash.hexdigest())

    def keep(self) -> int:
        """Return a duplicate descriptor, which the caller must close."""
        self.open()
        return durable.opened_again(self._fd, self._path)

    def drop(self) -> None:
        """Close the file without flushing or fsyncing it. Safe to repeat."""
        if self._fd >= 0:
            durable.close(self._fd)
            self._fd = -1

    def _flush(self, data: Data) -> None:
        """Write and hash `data`, which is the buffer or a chunk large enough to bypass it."""
        durable.write_all(self._fd, data, self._path)
        self._hash.update(data)
        self._size_bytes += len(data)
        self._buffer.clear()
