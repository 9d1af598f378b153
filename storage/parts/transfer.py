"""Copies snapshot files between two roots on different hosts, by digest.

Each side has a `FileCache`. The receiver names the byte ranges that it lacks, the sender reads
them, and the receiver links the complete files into its own copy of the snapshot's folder.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import re
import threading
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from attrs import define, field, frozen

from quiesce.fsm.ports.store import FileEntry
from quiesce.storage.disk import durable
from quiesce.storage.disk.tree import remove_tree, run_all
from quiesce.storage.format import names

CACHES = ".transfer"  # the folder in a root that holds its caches
BATCH_BYTES = 1 << 24
_SHA256 = re.compile("[0-9a-f]{64}")


@frozen
class ByteRange:
    """A part of one snapshot file."""

    file: FileEntry
    offset: int
    size_bytes: int


@define
class _Download:
    size_bytes: int = 0
    digest: Any = field(factory=hashlib.sha256)


class FileCache:
    """Snapshot files by digest, as hard links in a hidden folder of a root.

    It also retains unfinished downloads, so a transfer that is interrupted continues where it was.
    Of a record log that has grown, only the new end is downloaded.
    All methods do blocking I/O, are thread-safe, and raise OSError.

    Args:
        name: A name that no other cache of this root has ever had.
    """

    def __init__(self, root: Path, name: str) -> None:
        self._root, self._folder = root, root / CACHES / name
        self._complete, self._downloads = set[str](), dict[str, _Download]()
        self._growing = set[str]()
        self._logs: dict[str, tuple[str, _Download]] = {}  # by path, with the name in the cache
        self._lock = threading.Lock()

    def read(self, folder: str, ranges: Sequence[ByteRange]) -> list[bytes]:
        """Return these ranges of the files in a snapshot's folder."""
        pieces = []
        for wanted in ranges:
            with durable.closing(self._open(folder, wanted.file)) as fd:
                pieces.append(os.pread(fd, wanted.size_bytes, wanted.offset))
        return pieces

    def add_from(self, folder: str, files: Sequence[FileEntry]) -> None:
        """Add files of the local snapshot `folder` to the cache, so that they need no download."""
        with self._lock, self._opened() as cache_fd:
            for file in files:
                if _digest_of(file) not in self._complete:
                    self._evict(file.sha256)
                    with durable.closing(self._open(folder, file)) as fd:
                        if durable.link(fd, file.sha256, cache_fd):
                            self._complete.add(file.sha256)
                            if names.is_append_only(file.path):
                                self._growing.add(file.sha256)

    def missing(self, files: Sequence[FileEntry]) -> list[ByteRange]:
        """Return the next batch of ranges to download, which is empty once all files are here."""
        ranges, room_bytes = [], BATCH_BYTES
        with self._lock:
            self._continue_logs(files)
            for digest, file in {_digest_of(file): file for file in files}.items():
                if room_bytes and digest not in self._complete:
                    offset = self._downloads.get(digest, _Download()).size_bytes
                    size_bytes = min(file.size_bytes - offset, room_bytes)
                    ranges.append(ByteRange(file, offset, size_bytes))
                    room_bytes -= size_bytes
        return ranges

    def store(self, ranges: Sequence[ByteRange], pieces: Sequence[bytes]) -> None:
        """Append downloaded bytes. Each file that is then complete is verified and fsynced."""
        with self._lock, self._opened() as cache_fd:
            pairs = zip(ranges, pieces, strict=True)
            run_all([partial(self._append, cache_fd, *pair) for pair in pairs])

    def link_into(self, folder: str, files: Sequence[FileEntry]) -> None:
        """Put cached files at their paths in a snapshot's folder, which must exist."""
        with self._lock, self._opened() as cache_fd:
            for file in files:
                *parents, name = _path_in(folder, file)
                parent_fd = durable.open_below(self._root, tuple(parents), make_from=1)
                with durable.closing(parent_fd), contextlib.suppress(FileExistsError):
                    self._link_or_copy(cache_fd, file, name, parent_fd)

    def retain(self, files: Sequence[FileEntry]) -> None:
        """Delete everything from the cache except these files."""
        with self._lock:
            self._continue_logs(files)
            for digest in {*self._complete, *self._downloads} - {file.sha256 for file in files}:
                self._evict(digest)

    def remove(self) -> None:
        """Delete the cache's folder. Errors are ignored."""
        with self._lock, contextlib.suppress(OSError):
            self._complete, self._downloads = set(), {}
            self._logs = {}
            remove_tree(self._folder)

    def _continue_logs(self, files: Sequence[FileEntry]) -> None:
        """Let the download of each log that has grown start from what is already here."""
        for file in files:
            is_known = _digest_of(file) in self._complete or file.sha256 in self._downloads
            if is_known or file.path not in self._logs:
                continue
            name, download = self._logs[file.path]
            cached = self._folder / name
            with contextlib.suppress(FileNotFoundError):
                if durable.stat_path(cached).st_size == download.size_bytes < file.size_bytes:
                    durable.rename_noreplace(cached, self._folder / file.sha256)
                    self._logs[file.path] = file.sha256, download
                    self._downloads[file.sha256] = download
                    self._evict(name)

    def _append(self, cache_fd: int, received: ByteRange, data: bytes) -> None:
        """Add one range to its file. After an error, that file's download starts over."""
        file, name = received.file, received.file.sha256
        download = self._downloads.get(name, _Download())
        if name in self._complete or download.size_bytes != received.offset:
            return  # The thread of a cancelled transfer has stored this range meanwhile.
        try:
            opener = durable.append_to if received.offset else durable.create_file
            fd = opener(name, cache_fd)
            with durable.close_on_error(fd):
                durable.write_all(fd, data, file.path)
            durable.fsync_and_close(fd, file.path)
            download.digest.update(data)
            download.size_bytes += len(data)
            is_last = download.size_bytes >= file.size_bytes
            if len(data) != received.size_bytes or (
                is_last and download.digest.hexdigest() != name
            ):
                why = "the file differs from what its writer reported. Check the sender's disk"
                raise OSError(errno.EIO, why, file.path)
        except OSError:
            self._evict(name)
            raise
        if names.segment_of(file.path):
            self._logs[file.path] = name, download
            self._growing.add(name)
        if is_last:
            self._downloads.pop(name, None)
            self._complete.add(name)
        else:
            self._downloads[name] = download

    def _link_or_copy(self, cache_fd: int, file: FileEntry, name: str, parent_fd: int) -> None:
        """Give a cached file a name in the open folder `parent_fd`."""
        try:
            if file.sha256 not in self._complete:
                raise FileNotFoundError(errno.ENOENT, "the file has not been received", name)
            fd = durable.open_file(file.sha256, cache_fd)
        except FileNotFoundError:
            self._complete &= {*durable.names_in(self._folder)}  # The others will be sent again.
            raise
        with durable.closing(fd):
            # The cached file may be a log whose beginning happens to equal this file.
            may_link = names.is_append_only(file.path) or file.sha256 not in self._growing
            if not (may_link and durable.link(fd, name, parent_fd)):
                copy_fd = durable.create_file(name, parent_fd)
                with durable.close_on_error(copy_fd):
                    for chunk in durable.read_open_file(fd, name, file.size_bytes):
                        durable.write_all(copy_fd, chunk, name)
                durable.fsync_and_close(copy_fd, name)

    def _evict(self, digest: str) -> None:
        self._complete.discard(digest)
        self._growing.discard(digest)
        self._logs = {path: log for path, log in self._logs.items() if log[0] != digest}
        self._downloads.pop(digest, None)
        with contextlib.suppress(FileNotFoundError):
            durable.remove_file(self._folder / digest)

    def _opened(self) -> contextlib.AbstractContextManager[int]:
        """Open the cache's folder for a block, and create it if it is missing."""
        parts = CACHES, self._folder.name
        return durable.closing(durable.open_below(self._root, parts, make_from=0))

    def _open(self, folder: str, file: FileEntry) -> int:
        """Return a descriptor for reading a file in a snapshot's folder."""
        *parents, name = _path_in(folder, file)
        with durable.closing(durable.open_below(self._root, tuple(parents))) as parent_fd:
            return durable.open_file(name, parent_fd)


def fsync_folders(draft: Path, files: Iterable[FileEntry]) -> None:
    """Fsync every folder of a draft that leads to one of these files."""
    folders = {folder for file in files for folder in Path(file.path).parents}
    run_all([partial(durable.fsync_directory, draft / folder) for folder in folders])


def _path_in(folder: str, file: FileEntry) -> tuple[str, ...]:
    """Return the components of a file's path below the root. Raises OSError if one is unsafe."""
    try:
        return names.split_path(f"{folder}/{file.path}")
    except ValueError as error:
        raise OSError(errno.EINVAL, str(error)) from None


def _digest_of(file: FileEntry) -> str:
    """Return the file's digest, after checking that it is safe as a file name."""
    if not _SHA256.fullmatch(file.sha256) or file.size_bytes < 0:
        raise OSError(errno.EINVAL, "a server reported an invalid size or SHA-256", file.path)
    return file.sha256
