"""One participant's folder in a snapshot: written with digests, read with digests (F2, F5).

Synchronous, so that a Gym server can use it from its own thread; the store's own `PartWriter`
is built on it. Nobody names a path: a root from the configuration, the name of a snapshot
folder, and the part's own fixed place in it.
"""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, Self

from attrs import evolve, frozen

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import FileEntry, Location
from quiesce.fsm.ports.strict import BadInput, read
from quiesce.storage.disk import durable, tree
from quiesce.storage.disk.cancellable import CancellableLock
from quiesce.storage.disk.parallel import run_all, run_parallel
from quiesce.storage.format import names
from quiesce.storage.format.jsontext import appender, line, loads, strict_loads
from quiesce.storage.parts.new_file import Data, NewFile

MAX_OPEN = 128  # files of one part; a process often has 1,024 descriptors for everything
LARGE_BYTES = 1 << 22  # of a file that is worth a thread of its own to hash
# Errors that say something about the file; the others (too many open files...) are the process's.
_ABOUT_THE_FILE = {
    errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.EINVAL, errno.EFBIG, errno.EIO,
}  # fmt: skip


@frozen
class Segment:
    """A line of an index (F8). dead: `[offset, length]` of lines that do not count any more."""

    file: str
    dead: tuple[tuple[int, int], ...]


class _PartFile(NewFile):
    """Of a part, which may have thousands: it is made when its buffer is full or the part finished,
    and closed while many others are written."""

    def __init__(self, part: PartFolder, path: str, lock: CancellableLock) -> None:
        super().__init__(-1, path, lock)
        self._part, self._made = part, False

    def write(self, data: Data) -> None:
        super().write(data)
        self._part.keep_few_open()

    def open(self) -> None:
        if self._fd < 0:
            self._fd = self._part.descriptor_of(self, self._path, new=not self._made)
            self._made = True


class PartFolder:
    """Writes one part: `with PartFolder(root, folder, "gym/agent/agent0") as part: ...`.

    folder: name of the unpublished folder, which must exist: a commit that comes too late must
    not bring a discarded folder back. part: fixed place inside, made if missing. Leaving the
    context fsyncs files, then directories up to the snapshot's folder; `part.files` then has
    the entries, with paths relative to the snapshot's folder. An error inside leaves files that
    nobody entered. Files and folders are for whom the unpublished folder is (F7). Raises
    ValueError for bad names, OSError for the disk; OSError(ECANCELED) where it was given up.
    """

    def __init__(self, root: Path | str, folder: str, part: str) -> None:
        self._root, self._part = Path(root), part
        self._parts = (names.check_draft(folder), *names.check_parts(part))
        self._fd = -1
        self._lock = CancellableLock(self._let_go)
        self._files: dict[str, _PartFile] = {}
        self._open: list[_PartFile] = []
        self._entries: dict[str, FileEntry] = {}

    @property
    def path(self) -> Path:
        """For writers that need a path of their own; `adopt` enters what they wrote."""
        return self._root.joinpath(*self._parts)

    @property
    def files(self) -> tuple[FileEntry, ...]:
        return tuple(self._entries[path] for path in sorted(self._entries))

    @property
    def sealed(self) -> bool:
        """Does the folder have its manifest? A restore refuses what that does not name."""
        return durable.exists(self._root / self._parts[0] / names.MANIFEST)

    def open(self) -> None:
        with self._lock:
            self._fd = durable.open_below(self._root, self._parts, make_from=1)

    def records(self, name: str) -> Callable[[Any], None]:
        """A function that appends one record to the new file `<name>.jsonl`.

        It raises `BadValue` for what JSON would lose (S12), OSError for the disk.
        """
        return appender(self.create(f"{name}.jsonl").write, f"{name}.jsonl")

    def document(self, name: str, value: Any) -> None:
        """Write one value as the new file `<name>.json`. Raises as a record does."""
        data = line(value, f"{name}.json")
        self.create(f"{name}.json").write(data)

    def unnamed(self) -> int:
        """A descriptor of a new file in this part's file system, for `carry`. It is made in the
        root: on NFS it has a hidden name, which must not be in a snapshot (F8.6)."""
        with self._lock, durable.opened(durable.open_below(self._root, ())) as root_fd:
            return durable.unnamed_file(root_fd, self._root)

    def carry(self, name: str, fd: int, written: FileEntry) -> int | None:
        """Enter a file that is whole and fsynced already, by a hard link; where links are not to
        be had by a copy, of which a descriptor is returned. written: its size and digest."""
        path = self._path_of(name)
        with self._lock:
            if durable.link(fd, name, self._fd):
                self._entries[path] = evolve(written, path=path)
                return None
        copy = self.create(name)
        for chunk in durable.content_of(fd, path):
            copy.write(chunk)
        with self._lock:
            return copy.keep()

    def adopt(self) -> None:
        """Digest and fsync files that somebody else wrote below `path`. Refuses links."""
        with self._lock:
            tree.set_modes(self.path, durable.mode_in(self._fd), self._fd)
            for name in tree.files_below(self.path, self._fd):
                path = f"{self._part}/{name}"
                if path not in self._files and path not in self._entries:
                    self._entries[path] = self._digested(path, self.path / name)

    def finish(self) -> tuple[FileEntry, ...]:
        """fsync what is open, and the directories; returns the entries."""
        try:
            with self._lock:
                entries, files = list[FileEntry | None](), list[Callable[[], FileEntry]]()
                for file in self._files.values():
                    if len(files) == MAX_OPEN:
                        entries += run_all(files)
                        files.clear()
                    file.open()  # before the folder that it is in is fsynced
                    files.append(file.finish)
                above = (self._parts[:depth] for depth in range(1, len(self._parts)))
                folders = tree.fsyncs_of(
                    self.path, *(self._root.joinpath(*folder) for folder in above)
                )
                entries += run_all([*files, *folders])
                self._files.clear()
                self._entries |= {entry.path: entry for entry in entries if entry is not None}
        finally:
            self.drop()
        return self.files

    def drop(self) -> None:
        """Let go without making anything durable. A thread that writes ends with its next record.
        Safe to repeat, from any thread."""
        self._lock.cancel()

    def idle(self, within_s: float) -> bool:
        """Wait until no thread works on it. False: one still does."""
        return self._lock.idle(within_s)

    def _let_go(self) -> None:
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

    def create(self, name: str) -> NewFile:
        """A new file of this part, entered when the part is finished."""
        path = self._path_of(name)
        with self._lock:
            if path in self._files or path in self._entries:
                raise FileExistsError(errno.EEXIST, "this part has it already", path)
            self._files[path] = file = _PartFile(self, path, self._lock)
        return file

    def descriptor_of(self, file: _PartFile, path: str, *, new: bool) -> int:
        fd = (durable.create_file if new else durable.append_to)(path, self._fd)
        self._open.append(file)
        return fd

    def keep_few_open(self) -> None:
        """Close them all when there are too many; whoever writes on opens his again."""
        if len(self._open) > MAX_OPEN:
            try:
                with self._lock:
                    run_all([file.close for file in self._open])
                    self._open.clear()
            except OSError:
                self.drop()  # whoever goes on writing must not finish it (F1.4)
                raise

    def _path_of(self, name: str) -> str:
        if self._fd < 0:
            raise ValueError(f"part {self._part!r} is not open: use it as a context manager")
        if len(names.check_parts(name)) != 1:
            raise ValueError(f"{name!r} must be a file name, not a path")
        return f"{self._part}/{name}"

    def _digested(self, path: str, file: Path) -> FileEntry:
        digest, size_bytes = hashlib.sha256(), 0
        for chunk in durable.chunks_of(str(file)):
            self._lock.check()
            digest.update(chunk)
            size_bytes += len(chunk)
        durable.fsync_file(file)
        return FileEntry(path, size_bytes, digest.hexdigest())


class SavedFolder:
    """Reads one part of a published snapshot, and checks digests as it reads.

    files: what the manifest says (entries outside the part are ignored). A file that does not
    match raises `SnapshotRejected` when its end is reached: stage what you read, and activate
    nothing before you have read all of it (R1).
    """

    def __init__(
        self, root: Path | str, snapshot: str, part: str, files: Iterable[FileEntry]
    ) -> None:
        if not names.is_snapshot(snapshot):
            raise ValueError(f"{snapshot!r} is not a snapshot id; ask for an id, not a path")
        self._root, self._snapshot, self._part = Path(root), snapshot, part
        self._parts = (snapshot, *names.check_parts(part))
        self._entries = {e.path: e for e in files if e.path.startswith(f"{part}/")}

    @property
    def path(self) -> Path:
        return self._root.joinpath(*self._parts)

    def files(self) -> tuple[FileEntry, ...]:
        return tuple(self._entries[path] for path in sorted(self._entries))

    def records(self, name: str) -> Iterator[Any]:
        """The records called `name`, one by one: of `<name>.jsonl`, or of the segments that their
        index names (F8)."""
        return (record for record, _ in self.located(name))

    def located(self, name: str) -> Iterator[tuple[Any, Location]]:
        """Like `records`, each with its location."""
        for file, dead in self.segments(name).items():
            yield from self._records(file, dead)

    def segments(self, name: str) -> dict[str, dict[int, int]]:
        """Return the files that hold these records, each with its dead lines' lengths by offset."""
        if f"{self._part}/{names.index_of(name)}" not in self._entries:
            return {f"{name}.jsonl": {}}
        found = {}
        for number, (data, _) in enumerate(list(self._records(names.index_of(name))), start=1):
            try:
                segment = read(Segment, data, f"line {number}")
            except BadInput as error:
                where = f"{self._part}/{names.index_of(name)}"
                raise SnapshotRejected(self._snapshot, where, str(error)) from error
            file = name[: name.rfind("/") + 1] + segment.file  # it lies beside its index
            found[file] = dict(segment.dead)
        return found

    def open_file(self, file: str) -> tuple[int, FileEntry]:
        """Return a descriptor for reading one of the part's files, and its entry."""
        entry = self._entry(file)
        *folders, name = entry.path.split("/")
        with durable.opened(durable.open_below(self._root, (self._snapshot, *folders))) as folder:
            return durable.open_file(name, folder), entry

    def _records(
        self, file: str, dead: Mapping[int, int] | None = None
    ) -> Iterator[tuple[Any, Location]]:
        """dead: lines that do not count any more, by their place: how long they are."""
        entry, offset, left = self._entry(file), 0, dict(dead or {})
        for number, text in enumerate(_lines(self._content(entry)), start=1):
            begin, offset = offset, offset + len(text) + 1
            if left and left.pop(begin, None) == offset - begin:
                continue
            try:
                # We wrote it, and the digest vouches for its form.
                yield loads(text), Location(entry.path, begin, offset - begin)
            except (ValueError, RecursionError) as error:
                raise SnapshotRejected(
                    self._snapshot, f"{entry.path}:{number}", str(error)
                ) from error
        if left:
            why = f"its index names {len(left)} lines that are not there"
            raise SnapshotRejected(self._snapshot, entry.path, why)

    def document(self, name: str) -> Any:
        """The value of `<name>.json`."""
        entry = self._entry(f"{name}.json")
        data = b"".join(self._content(entry))
        try:
            return strict_loads(data)
        except ValueError as error:
            raise SnapshotRejected(self._snapshot, entry.path, str(error)) from error

    def _entry(self, name: str) -> FileEntry:
        names.check_parts(name)
        path = f"{self._part}/{name}"
        if path not in self._entries:
            raise SnapshotRejected(self._snapshot, path, "the manifest names no such file")
        return self._entries[path]

    def _content(self, entry: FileEntry) -> Iterator[bytes]:
        return checked(self._root, self._snapshot, entry)


def checked(root: Path, snapshot: str, entry: FileEntry) -> Iterator[bytes]:
    """The content of one file; `SnapshotRejected` at its end if size or digest differ."""
    digest, size_bytes = hashlib.sha256(), 0
    for chunk in _content(root, snapshot, entry.path):
        digest.update(chunk)
        size_bytes += len(chunk)
        yield chunk
    if size_bytes != entry.size_bytes:
        why = f"{size_bytes} bytes; the manifest says {entry.size_bytes}"
        raise SnapshotRejected(snapshot, entry.path, why)
    if digest.hexdigest() != entry.sha256:
        raise SnapshotRejected(snapshot, entry.path, "its SHA-256 is not the manifest's")


def check_bytes(root: Path, snapshot: str, entries: Iterable[FileEntry]) -> None:
    """Read these files to their ends; raises as `checked`. Whoever gives a part's path to a program
    that knows no digests does so just before: what was verified may have been changed since."""

    def check(entry: FileEntry) -> None:
        for _ in checked(root, snapshot, entry):
            pass

    large = []
    for entry in entries:
        if entry.size_bytes < LARGE_BYTES:
            check(entry)
        else:
            large.append(partial(check, entry))
    run_parallel(large)


def _content(root: Path, snapshot: str, path: str) -> Iterator[bytes]:
    *folders, name = path.split("/")
    try:
        fd = durable.open_below(root, (snapshot, *folders))
        try:
            yield from durable.chunks_of(name, fd)
        finally:
            durable.close(fd)
    except OSError as error:
        reject(snapshot, path, error)


def reject(snapshot: str, path: str, error: OSError) -> NoReturn:
    """Raise `SnapshotRejected` if the error is about the file, else the error itself."""
    if error.errno in _ABOUT_THE_FILE:
        raise SnapshotRejected(snapshot, path, str(error)) from error
    raise error


def _lines(chunks: Iterable[bytes]) -> Iterator[bytes]:
    begun: list[bytes] = []  # of a line, which may be longer than many chunks
    for chunk in chunks:
        begin = 0
        while (end := chunk.find(b"\n", begin)) >= 0:  # `split` is much slower on long lines
            yield b"".join([*begun, chunk[begin:end]])
            begun, begin = [], end + 1
        begun.append(chunk[begin:])
    if rest := b"".join(begun):
        yield rest
