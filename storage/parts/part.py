"""Writes and reads one participant's folder in a snapshot, with checksums (F2, F5).

The code is synchronous, so that a Gym server can use it from its own thread. The store's
`PartWriter` is built on it. Callers never pass an arbitrary path, only the configured root, the
name of a snapshot folder, and the part's fixed location in it.
"""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property, partial
from pathlib import Path
from typing import Any, NoReturn, Self

from attrs import evolve, frozen

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import FileEntry, Location, SavedPart
from quiesce.storage.disk import durable, tree
from quiesce.storage.disk.durable import CancellableLock, begin_writeback
from quiesce.storage.disk.tree import run_all, run_parallel
from quiesce.storage.format import names
from quiesce.storage.parts import log_index
from quiesce.storage.upgrade.files import record_files, records_in_files
from quiesce.util.jsontext import appender, line, loads, strict_loads

_TRIAL_LINK = ".trial"
Data = bytes | bytearray | memoryview
BUFFER_BYTES = 1 << 20

MAX_OPEN = 128  # open files per part; a process is often limited to 1,024 in total
LARGE_BYTES = 1 << 22  # files at least this large are hashed in parallel
# These errors mean that the file is bad. Others, such as EMFILE, are the process's problem.
_BAD_FILE_ERRNOS = {
    errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.EINVAL, errno.EFBIG, errno.EIO,
}  # fmt: skip


class HashingWriter:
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
        """Flush, fsync and close the file. After an OSError its content is unreliable (F1)."""
        self._flush(self._buffer)
        durable.crash_point("file_written")
        fd, self._fd = self._fd, -1
        durable.fsync_and_close(fd, self._path)
        durable.crash_point("sealed_file")

    def finish(self) -> FileEntry:
        """Close the file for the last time, and return its manifest entry."""
        self.open()
        self.close()
        return FileEntry(self._path, self._size_bytes, self._hash.hexdigest())

    def duplicate_fd(self) -> int:
        """Return a duplicate descriptor, which the caller must close."""
        self.open()
        return durable.duplicate(self._fd, self._path)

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
        self._buffer = bytearray()  # A profiler may hold a frame with a view of the old one.


class _PartFile(HashingWriter):
    """A lazily opened file, because a part may have thousands.

    It is created when its buffer fills or the part finishes, and is closed when too many are open.
    """

    def __init__(self, part: PartFolder, path: str, lock: CancellableLock) -> None:
        super().__init__(-1, path, lock)
        self._part, self._made = part, False

    def write(self, data: Data) -> None:
        """Append data, then close the part's files if too many are open."""
        super().write(data)
        self._part.limit_open_files()

    def open(self) -> None:
        """Create the file, or reopen it for appending, unless it is open."""
        if self._fd < 0:
            self._fd = self._part.open_descriptor(self, self._path, new=not self._made)
            self._made = True


class PartFolder:
    """Writes one participant's folder (its part) of a snapshot.

    Use it as in `with PartFolder(root, folder, "gym/agent/agent0") as part: ...`.

    Leaving the context fsyncs the files, and the part's directories if they have changed. `files`
    then holds the entries, with paths relative to that folder. An error inside the context leaves
    unregistered files behind. New files and folders inherit the unpublished folder's access (F7).

    Args:
        folder: The name of the unpublished folder. It must exist, so that a late commit cannot
            recreate a discarded folder.
        part: The part's fixed location in that folder, which is created if it is missing.

    Raises:
        ValueError: A name is invalid.
        OSError: The disk failed, or the part was dropped (ECANCELED).
    """

    def __init__(self, root: Path | str, folder: str, part: str) -> None:
        self._root, self._part = Path(root), part
        self._parts = (names.check_draft(folder), *names.split_path(part))
        self._fd = -1
        self._lock = CancellableLock(self._cleanup)
        self._files: dict[str, _PartFile] = {}
        self._open: list[_PartFile] = []
        self._entries: dict[str, FileEntry] = {}

    @property
    def path(self) -> Path:
        """The part's folder, for code that writes files itself. Call `adopt` afterwards."""
        return self._root.joinpath(*self._parts)

    @property
    def files(self) -> tuple[FileEntry, ...]:
        """The manifest entries of the files registered so far, sorted by path."""
        return tuple(self._entries[path] for path in sorted(self._entries))

    @property
    def sealed(self) -> bool:
        """Whether the snapshot already has its manifest, which would not list later files."""
        return durable.exists(self._root / self._parts[0] / names.MANIFEST)

    def open(self) -> None:
        """Open the part's directory, and create it if it is missing."""
        with self._lock:
            self._fd = durable.open_below(self._root, self._parts, make_from=1)

    def records(self, name: str) -> Callable[[Any], None]:
        """Return a function that appends one record to the new file `<name>.jsonl`.

        The returned function raises OSError if the write fails, and `BadValue` for a record that
        JSON cannot store without loss (S12).
        """
        return appender(self.create(f"{name}.jsonl").write, f"{name}.jsonl")

    def document(self, name: str, value: Any) -> None:
        """Write one value as the new file `<name>.json`. Errors are as for `records`."""
        data = line(value, f"{name}.json")
        self.create(f"{name}.json").write(data)

    def link_or_copy(self, name: str, fd: int, written: FileEntry) -> int | None:
        """Add an fsynced file to the part, by a hard link or else by copying it.

        `written` gives its size and digest. An append-only file may be longer, and may still grow.
        Returns a descriptor of the copy, which the caller must close, or None if it was linked.
        """
        path = self._checked_path(name)
        with self._lock:
            if durable.link(fd, name, self._fd):
                self._entries[path] = evolve(written, path=path)
                return None
        copy = self.create(name)
        for chunk in durable.read_open_file(fd, path, written.size_bytes):
            copy.write(chunk)
        with self._lock:
            return copy.duplicate_fd()

    def can_link(self, fd: int) -> bool:
        """Return whether this open file can be hard-linked, by trying it."""
        with self._lock:
            if is_linked := durable.link(fd, _TRIAL_LINK, self._fd):
                durable.remove_below(self._root, (*self._parts, _TRIAL_LINK))
        return is_linked

    def finish_file(self, name: str) -> FileEntry:
        """Fsync and register one file before the part finishes, and return its entry."""
        path = self._checked_path(name)
        with self._lock:
            self._entries[path] = self._files[path].finish()
            self._open.remove(self._files.pop(path))
        return self._entries[path]

    def adopt(self) -> None:
        """Hash, fsync and register files that other code wrote below `path`. Refuses symlinks."""
        with self._lock:
            tree.set_modes(self.path, durable.inherited_mode(self._fd), self._fd)
            for name in tree.files_below(self.path, self._fd):
                path = f"{self._part}/{name}"
                if not (path in self._files or path in self._entries or names.segment_of(name)):
                    self._entries[path] = self._hash_and_fsync(path, self.path / name)

    def finish(self) -> tuple[FileEntry, ...]:
        """Fsync the files and directories, close the part, and return its entries."""
        try:
            with self._lock:
                entries, files = list[FileEntry | None](), list[Callable[[], FileEntry]]()
                for file in self._files.values():
                    if len(files) == MAX_OPEN:
                        entries += run_all(files)
                        files.clear()
                    file.open()  # It must exist before its folder is fsynced.
                    files.append(file.finish)
                folders = tree.directory_fsyncs(self.path)
                entries += run_all([*files, *folders])
                self._files.clear()
                self._entries |= {entry.path: entry for entry in entries if entry is not None}
        finally:
            self.drop()
        return self.files

    def drop(self) -> None:
        """Close the part without making anything durable. Safe to repeat, from any thread.

        A thread that is still writing gets an OSError at its next record.
        """
        self._lock.cancel()

    def idle(self, within_s: float) -> bool:
        """Wait until no thread is working on the part, and return False on a timeout."""
        return self._lock.idle(within_s)

    def _cleanup(self) -> None:
        """Close the part's files and its directory, without flushing or fsyncing them."""
        for file in self._files.values():
            file.drop()
        self._files.clear()
        self._open.clear()
        if self._fd >= 0:
            durable.close(self._fd)
            self._fd = -1

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None:
            self.finish()
        else:
            self.drop()

    def create(self, name: str) -> HashingWriter:
        """Return a new file of this part, which is registered when the part finishes."""
        path = self._checked_path(name)
        with self._lock:
            if path in self._files or path in self._entries:
                raise FileExistsError(
                    errno.EEXIST, "this part already has a file of that name", path
                )
            self._files[path] = file = _PartFile(self, path, self._lock)
        return file

    def open_descriptor(self, file: _PartFile, path: str, *, new: bool) -> int:
        """Create or reopen a file, count it as open, and return its descriptor."""
        fd = (durable.create_file if new else durable.append_to)(path, self._fd)
        self._open.append(file)
        return fd

    def limit_open_files(self) -> None:
        """Close all files if too many are open. Each one is reopened when it is needed."""
        if len(self._open) > MAX_OPEN:
            try:
                with self._lock:
                    run_all([file.close for file in self._open])
                    self._open.clear()
            except OSError:
                self.drop()  # a caller that catches the error must not finish the part (F1.4)
                raise

    def _checked_path(self, name: str) -> str:
        """Validate a file name for this open part, and return its path in the snapshot."""
        if self._fd < 0:
            raise ValueError(f"part {self._part!r} is not open: use it as a context manager")
        if len(names.split_path(name)) != 1:
            raise ValueError(f"{name!r} must be a file name, not a path")
        return f"{self._part}/{name}"

    def _hash_and_fsync(self, path: str, file: Path) -> FileEntry:
        """Hash and fsync `file`, and return its manifest entry under `path`."""
        digest, size_bytes = hashlib.sha256(), 0
        for chunk in durable.read_chunks(str(file)):
            self._lock.check()
            digest.update(chunk)
            size_bytes += len(chunk)
        durable.fsync_file(file)
        return FileEntry(path, size_bytes, digest.hexdigest())


@frozen
class _SavedLogs:
    """The record logs in one folder: their heads' content by path, and their collections."""

    folder: str
    heads: dict[str, bytes]
    collections: dict[str, log_index.Edges]


class SavedFolder:
    """Reads one participant's folder of a published snapshot, and checks digests as it reads.

    `files` are the manifest's entries, of which those outside the part are ignored. A damaged file
    raises `SnapshotRejected` only when its end is reached, so stage what you read, and activate
    nothing until you have read all of it (R1).
    """

    def __init__(
        self, root: Path | str, snapshot: str, part: str, files: Iterable[FileEntry]
    ) -> None:
        if not names.is_snapshot(snapshot):
            raise ValueError(f"{snapshot!r} is not a snapshot id. Pass an id, not a path")
        self._root, self._snapshot, self._part = Path(root), snapshot, part
        self._parts = (snapshot, *names.split_path(part))
        self._entries = {e.path: e for e in files if e.path.startswith(f"{part}/")}
        self._logs = _SavedLogs("", {}, {})  # of the folder that was read last

    @property
    def path(self) -> Path:
        return self._root.joinpath(*self._parts)

    def files(self) -> tuple[FileEntry, ...]:
        """Return the manifest entries of this part's files, sorted by path."""
        return tuple(self._entries[path] for path in sorted(self._entries))

    def records(self, name: str) -> Iterator[Any]:
        """Iterate over the records saved under `name`, whether in one file or in several (F8)."""
        return (record for record, _ in self.located(name))

    def located(self, name: str) -> Iterator[tuple[Any, Location]]:
        """Yield each record written under this name, with its file and byte range."""
        folder, slash, collection = name.rpartition("/")
        logs = self._logs_in(folder + slash)
        if collection not in logs.collections:
            yield from records_in_files(
                self._snapshot, self._part, name, self._entries, self._records
            )
            return
        for file, edges in logs.collections[collection].items():
            try:
                entry = self._entry(folder + slash + file)
                head = logs.heads.get(entry.path)
                chunks = self._content(entry) if head is None else [head]
                for offset, text in log_index.lines_in(chunks, edges):
                    yield loads(text), Location(entry.path, offset, len(text))
            except (ValueError, RecursionError) as error:
                raise SnapshotRejected(self._snapshot, logs.folder + file, str(error)) from error

    def _logs_in(self, below: str) -> _SavedLogs:
        """Read and verify the heads in a subfolder, which is "" or ends with a slash."""
        folder = f"{self._part}/{below}"
        if (logs := self._logs).folder == folder:
            return logs
        logs = _SavedLogs(folder, {}, {})
        for path in self._heads.get(folder, {}).values():
            logs.heads[path] = b"".join(self._content(self._entries[path]))
            try:
                logs.collections.update(log_index.decode(logs.heads[path]))
            except ValueError as error:
                raise SnapshotRejected(self._snapshot, path, str(error)) from error
        self._logs = logs
        return logs

    @cached_property
    def _heads(self) -> dict[str, dict[str, str]]:
        """The path of each record log's last segment, by folder and log."""
        heads: dict[str, dict[str, str]] = {}
        segments = ((at, path) for path in self._entries if (at := names.segment_of(path)))
        for (log, _), path in sorted(segments):
            heads.setdefault(path[: path.rfind("/") + 1], {})[log] = path
        return heads

    def open_file(self, file: str) -> tuple[int, FileEntry]:
        """Return a descriptor for reading one of the part's files, and its entry."""
        entry = self._entry(file)
        *folders, name = entry.path.split("/")
        with durable.closing(durable.open_below(self._root, (self._snapshot, *folders))) as folder:
            return durable.open_file(name, folder), entry

    def _records(self, file: str) -> Iterator[tuple[Any, Location]]:
        """Yield a file's records and locations."""
        entry = self._entry(file)
        offset = 0
        for number, text in enumerate(_lines(self._content(entry)), start=1):
            begin, offset = offset, offset + len(text) + 1
            try:
                # The fast parser suffices, because quiesce wrote this and the digest is checked.
                yield loads(text), Location(entry.path, begin, offset - begin)
            except (ValueError, RecursionError) as error:
                raise SnapshotRejected(
                    self._snapshot, f"{entry.path}:{number}", str(error)
                ) from error

    def document(self, name: str) -> Any:
        """Return the value in `<name>.json`."""
        entry = self._entry(f"{name}.json")
        data = b"".join(self._content(entry))
        try:
            return strict_loads(data)
        except ValueError as error:
            raise SnapshotRejected(self._snapshot, entry.path, str(error)) from error

    def _entry(self, name: str) -> FileEntry:
        """Return the manifest entry of a file in this part, or raise `SnapshotRejected`."""
        names.split_path(name)
        path = f"{self._part}/{name}"
        if path not in self._entries:
            raise SnapshotRejected(self._snapshot, path, "the manifest names no such file")
        return self._entries[path]

    def _content(self, entry: FileEntry) -> Iterator[bytes]:
        """Yield a file's bytes, then raise `SnapshotRejected` if its size or digest is wrong."""
        return verified_chunks(self._root, self._snapshot, entry)


def has_records(saved: SavedPart, name: str) -> bool:
    """Return whether `saved.records(name)` exists. Raises `SnapshotRejected`."""
    files = record_files(name)
    if not isinstance(saved, SavedFolder):
        return any(entry.path.endswith(f"/{file}") for entry in saved.files() for file in files)
    if any(f"{saved._part}/{file}" in saved._entries for file in files):
        return True
    folder, slash, collection = name.rpartition("/")
    return collection in saved._logs_in(folder + slash).collections


def verified_chunks(root: Path, snapshot: str, entry: FileEntry) -> Iterator[bytes]:
    """Yield a file's content, then raise `SnapshotRejected` if its size or digest is wrong."""
    digest, size_bytes = hashlib.sha256(), 0
    for chunk in _content(root, snapshot, entry.path):
        covered = chunk[: names.covered_bytes(entry, size_bytes + len(chunk)) - size_bytes]
        digest.update(covered)
        size_bytes += len(covered)
        yield covered
        if len(covered) < len(chunk):
            break
    if size_bytes != entry.size_bytes:
        why = f"{size_bytes} bytes; the manifest says {entry.size_bytes}"
        raise SnapshotRejected(snapshot, entry.path, why)
    if digest.hexdigest() != entry.sha256:
        raise SnapshotRejected(snapshot, entry.path, "its SHA-256 is not the manifest's")


def check_bytes(root: Path, snapshot: str, entries: Iterable[FileEntry]) -> None:
    """Read these files completely, and raise `SnapshotRejected` if one does not match.

    Call this just before passing a part's path to code that checks no digests, because the files
    may have changed since they were verified.
    """

    def check(entry: FileEntry) -> None:
        for _ in verified_chunks(root, snapshot, entry):
            pass

    large = []
    for entry in entries:
        if entry.size_bytes < LARGE_BYTES:
            check(entry)
        else:
            large.append(partial(check, entry))
    run_parallel(large)


def _content(root: Path, snapshot: str, path: str) -> Iterator[bytes]:
    """Yield a snapshot file's bytes unverified. An unreadable one raises `SnapshotRejected`."""
    *folders, name = path.split("/")
    try:
        fd = durable.open_below(root, (snapshot, *folders))
        try:
            yield from durable.read_chunks(name, fd)
        finally:
            durable.close(fd)
    except OSError as error:
        reject(snapshot, path, error)


def reject(snapshot: str, path: str, error: OSError) -> NoReturn:
    """Raise `SnapshotRejected` if a read error means that the snapshot's file is bad.

    Any other error says nothing about the snapshot, and is raised unchanged.
    """
    if error.errno in _BAD_FILE_ERRNOS:
        raise SnapshotRejected(snapshot, path, str(error)) from error
    raise error


def _lines(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Split a stream of chunks into lines, without their newlines."""
    begun: list[bytes] = []  # the pieces of the current line, which may span many chunks
    for chunk in chunks:
        begin = 0
        while (end := chunk.find(b"\n", begin)) >= 0:  # `split` is much slower on long lines
            yield b"".join([*begun, chunk[begin:end]])
            begun, begin = [], end + 1
        begun.append(chunk[begin:])
    if rest := b"".join(begun):
        yield rest
