"""An append-only log that any process of one machine may write, and one process reads (F12).

    <folder>/<name>/<name>-000001.log    a segment, whose lines are `<CRC-32> <content>`

Writers take no lock, so one that is killed or stopped delays no other. `O_APPEND` orders the lines.
Each write begins with a newline, which ends whatever a killed writer has left. A line counts only
if it begins within the first `segment_bytes` of its file, so a full segment gets no further lines.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import threading
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
from attrs import define, evolve

from quiesce.fsm.ports.store import FileEntry
from quiesce.storage.disk import durable
from quiesce.storage.disk.tree import remove_tree
from quiesce.storage.parts.part import PartFolder, SavedFolder

SEGMENT_BYTES = 16 << 20
_CHECKSUM_BYTES = 9
_TRIAL_BYTES = 1 << 16

OpenSegment = Callable[[str], int]


class Position(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where a line is, with its checksum and without its newlines."""

    segment: str
    offset: int
    size_bytes: int


@define(eq=False)
class LogSegment:
    """A file of the log. It is deleted once nothing refers to this object.

    Attributes:
        file: Its name, with the size and the digest of what has been read.
        synced_bytes: How much of it is durable, or None if an fsync has failed (F1.4).
    """

    file: FileEntry
    synced_bytes: int | None = 0


class LogWriter:
    """Appends lines to the log `name` in `folder`. It is thread-safe, and can be pickled."""

    def __init__(self, folder: Path, name: str, segment_bytes: int = SEGMENT_BYTES) -> None:
        self.folder = folder
        self.name = name
        self.segment_bytes = segment_bytes
        self._number = 0
        self._fd = -1
        self._close: Callable[[], object] = lambda: None
        self._lock = threading.Lock()

    def __reduce__(self) -> tuple[Any, ...]:
        return LogWriter, (self.folder, self.name, self.segment_bytes)

    def append(self, lines: Sequence[bytes]) -> list[Position]:
        """Write lines that contain no newline. After an OSError, some of them may be in the log."""
        with self._lock, durable.error_context("append to", self.folder):
            return list(map(self._append, lines))

    def close(self) -> None:
        with self._lock:
            self._close()
            self._fd = -1
            self._number = 0

    def is_disk_full(self) -> bool:
        """Find out by writing, because the free space shows neither quotas nor reserved blocks."""
        try:
            with (
                self.opened_folder(create=True) as folder,
                durable.closing(durable.unnamed_file(folder, self.folder)) as fd,
            ):
                durable.write_all(fd, bytes(_TRIAL_BYTES), self.folder)
        except OSError as error:
            return error.errno in (errno.ENOSPC, errno.EDQUOT)
        return False

    def segment_name(self, number: int) -> str:
        return f"{self.name}-{number:06d}.log"

    def opened_folder(self, *, create: bool = False) -> contextlib.AbstractContextManager[int]:
        parts = self.folder.name, self.name
        make_from = 0 if create else None
        return durable.closing(durable.open_below(self.folder.parent, parts, make_from=make_from))

    def _append(self, content: bytes) -> Position:
        data = b"\n%08x %b\n" % (zlib.crc32(content), content)
        while True:
            if self._fd < 0:
                self._open_newest()
            if os.fstat(self._fd).st_size >= self.segment_bytes:
                os.write(self._fd, b"\n")  # The reader may be waiting for the end of a torn line.
            elif os.write(self._fd, data) < len(data):
                continue  # The rest could land after another's line. A full disk now raises.
            elif (
                offset := os.lseek(self._fd, 0, os.SEEK_CUR) - len(data) + 1
            ) < self.segment_bytes:
                return Position(self.segment_name(self._number), offset, len(data) - 2)
            self._close()
            self._fd = -1

    def _open_newest(self) -> None:
        """Open the newest segment, which is a new one if the last one that it used is full."""
        with self.opened_folder(create=True) as folder:
            while self._fd < 0:
                number = max(self._number + 1, self._newest_in(folder))
                name = self.segment_name(number)
                with contextlib.suppress(FileExistsError):
                    durable.close(durable.create_file(name, folder))
                # A slow writer may have just recreated a segment that the reader has deleted.
                with contextlib.suppress(FileNotFoundError):
                    fd = durable.append_to(name, folder)
                    with durable.close_on_error(fd):
                        is_newest = self._newest_in(folder) <= number
                    if is_newest:
                        self._fd = fd
                        self._number = number
                        self._close = weakref.finalize(self, durable.close, fd)
                    else:
                        durable.close(fd)

    def _newest_in(self, folder: int) -> int:
        names = os.listdir(folder)
        numbers = (name.removeprefix(f"{self.name}-").removesuffix(".log") for name in names)
        return max(map(int, filter(str.isdecimal, numbers)), default=0)


class LogReader:
    """Follows a log, and owns its segments. Its methods block, and raise OSError."""

    def __init__(self, writer: LogWriter) -> None:
        self._log = writer
        self._segments = weakref.WeakValueDictionary[str, LogSegment]()
        self._on_disk = set[str]()
        self._number = 0
        self._newest: LogSegment | None = None
        self._fd = -1
        self._digest = hashlib.sha256()
        self._lock = threading.Lock()

    def segment(self, name: str) -> LogSegment:
        """Return a segment, and so retain it. Raises KeyError if it is gone."""
        return self._segments[name]

    def read_new(self, on_line: Callable[[Position, bytes], None]) -> None:
        """Pass on each intact line that is new, in order. Then delete the unused segments."""
        with self._lock, durable.error_context("read", self._log.folder):
            while (
                self._newest is None or self._read_on(self._newest, on_line)
            ) and self._advance():
                pass
            if len(self._on_disk) > len(self._segments):
                for name in self._on_disk.difference(self._segments):
                    with contextlib.suppress(OSError):
                        self._remove(name)

    def _read_on(self, segment: LogSegment, on_line: Callable[[Position, bytes], None]) -> bool:
        """Read the segment's new lines, and return whether it can get no others."""
        name = segment.file.path
        offset = segment.file.size_bytes
        limit = self._log.segment_bytes
        # After a deletion, a writer may have given this name to a file with other lines.
        if not durable.is_linked_as(self._fd, str(self._log.folder / self._log.name / name), None):
            raise _damaged(name)
        if offset < limit:
            data = os.pread(self._fd, max(0, os.fstat(self._fd).st_size - offset), offset)
            start = 0
            while offset + start < limit and (stop := data.find(b"\n", start)) >= 0:
                if stop > start and (content := _checked(data[start:stop])) is not None:
                    on_line(Position(name, offset + start, stop - start), content)
                start = stop + 1
            self._digest.update(memoryview(data)[:start])
            segment.file = FileEntry(name, offset + start, self._digest.hexdigest())
        return segment.file.size_bytes >= limit

    def _advance(self) -> bool:
        """Move to the next segment, or return False if no writer has begun it."""
        name = self._log.segment_name(self._number + 1)
        try:
            fd = self.open_segment(name)
        except FileNotFoundError:
            return False
        durable.close(self._fd)
        self._fd = fd
        self._number += 1
        self._digest = hashlib.sha256()
        self._newest = LogSegment(FileEntry(name, 0, self._digest.hexdigest()))
        self._segments[name] = self._newest
        self._on_disk.add(name)
        return True

    def open_segment(self, name: str) -> int:
        with self._log.opened_folder() as folder:
            return durable.open_file(name, folder)

    def link_into(self, part: PartFolder, segment: LogSegment) -> None:
        """Add what has been read of a segment to a snapshot, durably."""
        with self._lock:  # A read in progress has passed on lines that `file` does not cover yet.
            file = segment.file
        with durable.closing(self.open_segment(file.path)) as fd:
            if segment.synced_bytes is None:  # A second fsync could succeed without writing.
                _copy(fd, file, part.create(file.path).write)
                return
            if os.fstat(fd).st_size < file.size_bytes:
                raise _damaged(file.path)
            if segment.synced_bytes < file.size_bytes:
                duplicate = durable.duplicate(fd, file.path)
                segment.synced_bytes = None
                durable.fsync_and_close(duplicate, file.path)
                segment.synced_bytes = file.size_bytes
            if (copy := part.link_or_copy(file.path, fd, file)) is not None:
                durable.close(copy)

    def adopt(self, saved: SavedFolder, name: str) -> LogSegment:
        """Return a segment of a snapshot as one of this log, so that it outlives the snapshot."""
        fd, file = saved.open_file(name)
        file = evolve(file, path=name)
        with durable.closing(fd), self._lock, self._log.opened_folder(create=True) as folder:
            segment = self._segments.get(name)
            if segment is not None and segment.file.size_bytes >= file.size_bytes:
                return segment
            self._remove(name)
            self._on_disk.add(name)
            if not (is_linked := durable.link(fd, name, folder)):
                with open(durable.create_file(name, folder), "wb") as copy:
                    _copy(fd, file, copy.write)
            segment = self._segments.setdefault(name, LogSegment(file))
            segment.file = file
            segment.synced_bytes = file.size_bytes if is_linked else 0
            return segment

    def _remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            durable.remove_below(self._log.folder, (self._log.name, name))
        self._on_disk.discard(name)

    def remove_other_logs(self) -> None:
        """Delete what killed processes have left in the folder, as far as possible."""
        with contextlib.suppress(OSError):
            folder = self._log.folder
            with durable.closing(durable.open_below(folder.parent, (folder.name,))) as fd:
                others = set(os.listdir(fd)) - {self._log.name}
            for name in others:
                with contextlib.suppress(OSError):
                    remove_tree(folder / name)

    def close(self) -> None:
        """Delete the log, as far as possible. Snapshots have their own links to its segments."""
        self._log.close()
        with self._lock, contextlib.suppress(OSError):
            durable.close(self._fd)
            self._fd = -1
            self._newest = None
            remove_tree(self._log.folder / self._log.name)
            self._log.folder.rmdir()


def read_lines(
    open_segment: OpenSegment, positions: Iterable[Position]
) -> Iterator[tuple[Position, bytes]]:
    """Yield each line's content, in any order. Raises OSError if one is damaged."""
    by_segment: dict[str, list[Position]] = {}
    for position in positions:
        by_segment.setdefault(position.segment, []).append(position)
    for name, wanted in by_segment.items():
        with durable.closing(open_segment(name)) as fd:
            for position in wanted:
                content = _checked(os.pread(fd, position.size_bytes, position.offset))
                if content is None:
                    raise _damaged(name)
                yield position, content


def _checked(line: bytes) -> bytes | None:
    content = line[_CHECKSUM_BYTES:]
    return content if content and line.startswith(b"%08x " % zlib.crc32(content)) else None


def _copy(fd: int, file: FileEntry, write: Callable[[bytes], object]) -> None:
    data = os.pread(fd, file.size_bytes, 0)
    if hashlib.sha256(data).hexdigest() != file.sha256:
        raise _damaged(file.path)
    write(data)


def _damaged(name: str) -> OSError:
    why = "this log no longer holds what was written. Check the disk, and restart the job"
    return OSError(errno.EIO, why, name)
