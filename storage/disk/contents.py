"""Stores the bytes of one rollout's saved files or states by SHA-256, in a temporary file."""

from __future__ import annotations

import hashlib
import os
import tempfile
import threading
import weakref
from collections.abc import Collection
from pathlib import Path

from quiesce.storage.disk import durable

SLACK_BYTES = 1 << 24  # this much unused space is not worth compacting


class Contents:
    """The bytes of one rollout's saved files, by SHA-256 digest.

    They are appended to an unnamed temporary file, which disappears however the process ends. The
    class is thread-safe.

    Args:
        folder: Where to create that file. The default is the temporary folder.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._folder, self._fd, self._size_bytes = folder, -1, 0
        self._at: dict[str, tuple[int, int]] = {}  # length and offset
        self._lock = threading.Lock()
        self._checked = 0, 0  # the needed digests and the size when compaction was last considered

    def add(self, data: bytes) -> str:
        """Store bytes, unless they are already stored.

        Args:
            data: At most a few MiB, because they become one record of a snapshot.

        Returns:
            Their SHA-256 digest, in hexadecimal.
        """
        digest = hashlib.sha256(data).hexdigest()
        with self._lock:
            if digest not in self._at:
                self._open()
                # A failed write may have moved the offset.
                os.lseek(self._fd, self._size_bytes, os.SEEK_SET)
                durable.write_all(self._fd, data, self._folder or tempfile.gettempdir())
                self._at[digest] = len(data), self._size_bytes
                self._size_bytes += len(data)
        return digest

    def get(self, digest: str) -> bytes:
        """Return the bytes with this digest.

        Raises:
            KeyError: No such bytes are stored.
        """
        length, offset = self._at[digest]
        return os.pread(self._fd, length, offset)

    def __contains__(self, digest: str) -> bool:
        return digest in self._at

    def compacted(self, needed: Collection[str]) -> Contents:
        """Return a copy without unused bytes, or this object if that would free little space.

        Args:
            needed: The digests to keep.
        """
        count, size_bytes = self._checked
        if len(needed) >= count and self._size_bytes <= size_bytes + SLACK_BYTES:
            return self  # adding up many lengths at every turn would be slow
        self._checked = len(needed), self._size_bytes
        needed_bytes = sum(self._at[digest][0] for digest in needed)
        if self._size_bytes <= 2 * needed_bytes + SLACK_BYTES:
            return self
        copy = Contents(self._folder)
        for digest in needed:
            copy.add(self.get(digest))
        return copy

    def _open(self) -> None:
        """Create the unnamed temporary file, unless it is already open."""
        if self._fd < 0:
            with tempfile.TemporaryFile(dir=self._folder) as file:
                self._fd = os.dup(file.fileno())
            weakref.finalize(self, durable.close, self._fd)
