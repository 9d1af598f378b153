"""Reads the part of a file that a bucket lacks, and verifies it without reading the rest again."""

from __future__ import annotations

import errno
import hashlib
import os
from collections.abc import Collection, Iterator
from pathlib import Path

from attrs import frozen

from quiesce.fsm.ports.store import FileEntry
from quiesce.storage.disk import durable

LARGE_BYTES = 1 << 20  # A tail of this size gets an object of its own, and is never merged.
_SPARE_FILES = 64


@frozen
class Tail:
    """The bytes that `file` has after its earlier version `base`, or all if that is None."""

    file: FileEntry
    base: FileEntry | None = None

    @property
    def start(self) -> int:
        return self.base.size_bytes if self.base else 0

    @property
    def size_bytes(self) -> int:
        return self.file.size_bytes - self.start


class TailReader:
    """Reads tails from the drafts below `root`, and caches the state of the hash after each."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._hashes: dict[str, dict[FileEntry, hashlib._Hash]] = {}

    def chunks(self, draft: str, tail: Tail) -> Iterator[bytes]:
        """Yield the tail, then raise OSError unless it and its base make up the file."""
        file = tail.file
        cached = self._hashes.get(file.path, {})
        *folders, name = file.path.split("/")
        with (
            durable.closing(durable.open_below(self._root, (draft, *folders))) as folder_fd,
            durable.closing(durable.open_file(name, folder_fd)) as fd,
        ):
            digest = hashlib.sha256()
            if tail.base in cached:
                digest = cached[tail.base].copy()
            elif tail.base:
                for _ in _hashed(fd, 0, tail.base, digest):
                    pass
            yield from _hashed(fd, tail.start, file, digest)
        earlier = {at: state for at, state in cached.items() if at.size_bytes <= tail.start}
        self._hashes[file.path] = earlier | {file: digest}

    def continues_base(self, draft: str, tail: Tail) -> bool:
        """Return whether the file has only grown, as opposed to being rewritten."""
        try:
            for _ in self.chunks(draft, tail):
                pass
        except OSError:
            return False
        return True

    def retain(self, paths: Collection[str]) -> None:
        """Forget all other files, once there are many of them."""
        if len(self._hashes) > len(paths) + _SPARE_FILES:
            self._hashes = {path: self._hashes[path] for path in paths if path in self._hashes}


def _hashed(fd: int, offset: int, file: FileEntry, digest: hashlib._Hash) -> Iterator[bytes]:
    """Yield and hash the bytes from `offset` to the entry's end, and then check its digest."""
    with durable.error_context("read", file.path):
        while chunk := os.pread(fd, min(1 << 20, file.size_bytes - offset), offset):
            digest.update(chunk)
            offset += len(chunk)
            yield chunk
    if (offset, digest.hexdigest()) != (file.size_bytes, file.sha256):
        raise OSError(errno.EIO, "the file changed on disk after it was written", file.path)
