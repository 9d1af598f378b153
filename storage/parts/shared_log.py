"""An append-only log that any process of one machine may write, and one process reads (F12).

    <folder>/<name>/rows-<name>-000001.log    a segment, whose lines are `<id> <content> <nonce>`

A line's id is the digest of its content. So a line can be verified alone, written twice, and moved.
If the root has a key, a signature of the id stands on the line before. Only lines that no signed
snapshot names need it.

Writers take no lock, so one that is killed or stopped delays no other. `O_APPEND` orders the lines.
Each line begins with a newline, which ends whatever a killed writer has left. A write counts only
if it begins within the first `segment_bytes` of its file, so a full segment gets no further lines.

On a local disk a write survives its process, so the fsync follows in the background. A segment is
synced before the next one is created, so a power cut takes only lines from the end of the log.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import hmac
import itertools
import os
import secrets
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from time import sleep  # the real one: patches leave this package alone
from typing import Annotated, Any

import msgspec
from attrs import define, evolve

from quiesce.fsm.ports.store import FileEntry
from quiesce.storage.disk import durable
from quiesce.storage.disk.appender import append_durably, append_to_file, sync_file, write_again
from quiesce.storage.disk.tree import remove_tree
from quiesce.storage.format.manifest import normalized
from quiesce.storage.parts.part import PartFolder, SavedFolder
from quiesce.util import portable
from quiesce.util.daemons import DAEMONS
from quiesce.util.logs import logger

_log = logger("quiesce.storage")

FOLDER = ".rows"  # below a root
SEGMENT_BYTES = 16 << 20
SYNC = b""  # Appending this in place of a line waits until the whole log is durable.
SYNC_DELAY_S = 0.5
UPLOAD_EVERY_S = 1.0
TAIL_FACT = "tail"
_ID_CHARS = 32
_NONCE_CHARS = 8
_SIGNATURE_CHARS = 32
_BLOCK_BYTES = 1 << 12
_TRIAL_BYTES = 1 << 16
_OVERLAP_BYTES = 64  # They have a line's nonce, even if the next line's signature follows.

OpenSegment = Callable[[str], int]


@define(eq=False)
class LogSegment:
    """A file of the log. It is deleted once nothing refers to this object.

    Attributes:
        file: Its name, with the size and the digest of what has been read.
        synced_bytes: How much of it is durable.
        is_suspect: Whether the disk may hold other bytes than `file` describes.
        is_damaged: Whether that was found to be so. `file` then describes the new bytes.
    """

    file: FileEntry
    synced_bytes: int = 0
    is_suspect: bool = False
    is_damaged: bool = False


class Place(msgspec.Struct, frozen=True, gc=False):
    """Where a line is, without its newlines."""

    segment: LogSegment
    offset: int
    size_bytes: int


class LogPosition(msgspec.Struct, frozen=True):
    """The place of a line in the log `name`, or without a `line_id` the beginning of that log."""

    name: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]+$")]
    segment: int = 1
    offset: int = 0
    line_id: str = ""

    @classmethod
    def of(cls, name: str, line_id: str, place: Place) -> LogPosition:
        return cls(name, int(_number_in(place.segment.file.path)), place.offset, line_id)


def tail_position(facts: Mapping[str, Any]) -> LogPosition | None:
    """Return where the tail of a snapshot with these facts begins, if it has one (F14)."""
    for participant in ("data_plane", "local_rollouts"):
        with contextlib.suppress(KeyError, TypeError, msgspec.ValidationError):
            return msgspec.convert(facts[participant][TAIL_FACT]["position"], LogPosition)
    return None


def upload_failure(error: OSError) -> tuple[str, OSError, str]:
    """Return the arguments with which a `ThrottledLog` reports a failed upload of a tail."""
    then = "Until a retry works, a restart on an empty disk would repeat this work."
    return "Could not upload the newest turns to the bucket", error, then


OnLine = Callable[[str, bytes, Place], None]  # It gets a line's id, content and place.


def line_of(content: bytes) -> bytes:
    """Put its id before content, which must have no newline."""
    return b"%b %b" % (_digest(content), content)


def id_of(line: bytes) -> str:
    return line[:_ID_CHARS].decode()


def key_of_log(root_key: bytes | None, name: str) -> bytes:
    """Return the key that signs this log's lines. Workers get it, so it signs nothing else."""
    if root_key is None:
        return b""
    return hmac.digest(normalized(root_key), f"row log {name}".encode(), "sha256")


class LogWriter:
    """Appends lines to the log `name` in `folder`. It is thread-safe, and can be pickled.

    With a `key` from `key_of_log` it signs each line, and a `LogReader` takes no other lines.
    """

    def __init__(
        self, folder: Path, name: str, segment_bytes: int = SEGMENT_BYTES, key: bytes = b""
    ) -> None:
        self.folder = folder
        self.name = name
        self.segment_bytes = segment_bytes
        self.key = key
        self._number = 0
        self._fd = -1
        self._close: Callable[[], object] = lambda: None
        self._is_local = False
        self._unsynced: dict[int, bytes] = {}  # its writes to a local segment, by offset
        self._has_failed = False  # whether their last fsync has failed
        self._is_sync_scheduled = False
        # Appends wait for an fsync in progress, so a slow disk adds nothing to a power cut's loss.
        self._lock = threading.Lock()

    def __reduce__(self) -> tuple[Any, ...]:
        return LogWriter, (self.folder, self.name, self.segment_bytes, self.key)

    def append(self, lines: Sequence[bytes]) -> None:
        """Write results of `line_of`, so that they survive a kill, and soon a power cut (F13.2).

        Raises:
            OSError: Some of them may be in the log.
        """
        data = _framed(filter(None, lines), self.key)
        with self._lock:
            if self._has_failed:
                self._sync()
            while not self._append_to_segment(data):
                self._sync()
                self._close()
                self._fd = -1
            if SYNC in lines or not self._is_local:
                self._sync()
            elif not self._is_sync_scheduled:
                DAEMONS.submit(self._sync_later)
                self._is_sync_scheduled = True

    def _append_to_segment(self, data: bytes) -> bool:
        """Write to the newest segment that this writer knows, and return False if that is full."""
        if self._fd < 0:
            self._open_newest()
        # Only synced bytes prove that a segment is full, because others may disappear.
        while os.fstat(self._fd).st_size >= self.segment_bytes:
            if self._write(b"\n") >= self.segment_bytes:
                return False
        return not data or self._write(data) < self.segment_bytes

    def _write(self, data: bytes) -> int:
        offset = append_to_file(self._fd, data, self.folder)
        # A layer such as overlayfs may hide a file system that drops a write and says so later.
        self._is_local = self._is_local and os.fstat(self._fd).st_size >= offset + len(data)
        if self._is_local:
            self._unsynced[offset] = data
        return offset

    def _sync(self) -> None:
        """Make the segment durable. Lines that callers have acted on must keep their places."""
        if self._has_failed:
            write_again(self._fd, self._unsynced, self.folder)
        self._has_failed = self._is_local or bool(self._unsynced)
        sync_file(self._fd, self.folder)
        self._has_failed = False
        self._unsynced.clear()

    def _sync_later(self) -> None:
        """Sync until that has worked. Meanwhile `append` reports the error."""
        while True:
            sleep(SYNC_DELAY_S)
            with self._lock, contextlib.suppress(OSError):
                if self._unsynced:
                    self._sync()
                self._is_sync_scheduled = False
                return

    def close(self) -> None:
        with self._lock:
            self._close()
            self._fd = -1
            self._number = 0
            self._unsynced.clear()
            self._has_failed = False

    def is_disk_full(self) -> bool:
        """Find out by writing, because the free space shows neither quotas nor reserved blocks."""
        try:
            with (
                self.opened_folder(create=True) as folder,
                durable.closing(durable.unnamed_file(folder, self.folder)) as fd,
            ):
                append_durably(fd, bytes(_TRIAL_BYTES), self.folder)
        except OSError as error:
            return error.errno in (errno.ENOSPC, errno.EDQUOT)
        return False

    def segment_name(self, number: int, kind: str = "") -> str:
        return f"rows-{self.name}-{kind}{number:06d}.log"

    def opened_folder(self, *, create: bool = False) -> contextlib.AbstractContextManager[int]:
        parts = self.folder.name, self.name
        make_from = 0 if create else None
        return durable.closing(durable.open_below(self.folder.parent, parts, make_from=make_from))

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
                        self._is_local = portable.is_on_local_disk(fd)
                        self._close = weakref.finalize(self, durable.close, fd)
                    else:
                        durable.close(fd)

    def _newest_in(self, folder: int) -> int:
        numbers = map(_number_in, os.listdir(folder))
        return max(map(int, filter(str.isdecimal, numbers)), default=0)


class LogReader:
    """Follows a log, and owns its segments. Its methods block, and raise OSError."""

    def __init__(self, writer: LogWriter) -> None:
        self._log = writer
        self._segments = weakref.WeakValueDictionary[str, LogSegment]()
        self._on_disk = set[str]()
        self._number = 0
        self._own_numbers = itertools.count(1)
        self.newest: LogSegment | None = None
        self._fd = -1
        # These three describe what has been read of the newest segment.
        self._digest = hashlib.sha256()
        self._last_nonce = b""
        self._seen = set[tuple[str, int]]()
        self._lock = threading.Lock()

    def read_new(self, on_line: OnLine) -> None:
        """Pass on each intact line that is new, in order. Then delete the unused segments."""
        with self._lock, durable.error_context("read", self._log.folder):
            while True:
                # A segment is complete only if the next one existed before it was read.
                following = self._log.segment_name(self._number + 1)
                is_complete = durable.exists(self._log.folder / self._log.name / following)
                if self.newest is not None:
                    self._read_on(self.newest, on_line)
                if not is_complete:
                    break
                self._advance(following)
            if len(self._on_disk) > len(self._segments):
                for name in self._on_disk.difference(self._segments):
                    with contextlib.suppress(OSError):
                        self._remove(name)

    def _read_on(self, segment: LogSegment, on_line: OnLine) -> None:
        """Read the newest segment up to the end of its last intact line."""
        name = segment.file.path
        # After a deletion, a writer may have given this name to a file with other lines.
        if not durable.is_linked_as(self._fd, str(self._log.folder / self._log.name / name), None):
            raise OSError(errno.EIO, "this log was deleted or replaced, so restart the job", name)
        size_bytes = os.fstat(self._fd).st_size
        end = segment.file.size_bytes
        skipped = len(self._last_nonce)
        start = end - skipped
        data = _read(self._fd, start, size_bytes)
        known = self._seen
        key = self._log.key
        # Lines may have been read before their fsync failed, and others may have taken their place.
        if segment.is_suspect or not data.startswith(self._last_nonce):
            data = _read(self._fd, 0, size_bytes)
            start = end = skipped = 0
            segment.is_suspect = False
            segment.synced_bytes = 0
            self._rewind()
            # A line that was written twice may be known by the copy that has disappeared.
            left = {(it, place.offset) for it, _, place in _intact_lines(data, segment, 0, key)}
            moved = {it for it, _ in known - left}
            known = {pair for pair in known if pair[0] not in moved}
        for line_id, content, place in _intact_lines(data, segment, start, key, skipped):
            if (line_id, place.offset) not in known:
                on_line(line_id, content, place)
            self._seen.add((line_id, place.offset))
            end = place.offset + place.size_bytes + 1
            self._last_nonce = data[end - start - _NONCE_CHARS - 1 : end - start]
        self._digest.update(memoryview(data)[skipped : end - start])
        segment.file = FileEntry(name, end, self._digest.hexdigest())

    def _rewind(self) -> None:
        self._digest = hashlib.sha256()
        self._last_nonce = b""
        self._seen = set()

    def _advance(self, name: str) -> None:
        fd = self.open_segment(name)
        durable.close(self._fd)
        self._fd = fd
        self._number += 1
        self._rewind()
        self.newest = LogSegment(_entry(name, b""))
        self._segments[name] = self.newest
        self._on_disk.add(name)

    def open_segment(self, name: str) -> int:
        with self._log.opened_folder() as folder:
            return durable.open_file(name, folder)

    def check(self, segment: LogSegment) -> None:
        """Compare a full segment with its digest. `read_new` reads the newest one again."""
        file = segment.file
        with durable.closing(self.open_segment(file.path)) as fd:
            data = _read(fd, 0, file.size_bytes)
        segment.file = _entry(file.path, data)
        segment.is_damaged |= segment.file != file
        segment.is_suspect = False

    def copy(self, places: Mapping[str, Place | None]) -> dict[str, Place]:
        """Write these lines to a new segment, and return the places of those that are intact."""
        lines = read_lines(self.open_segment, places)
        data = _framed(b"%b %b" % (line_id.encode(), content) for line_id, content in lines)
        segment = LogSegment(_entry("", data), len(data))
        self._write(self._own(segment), data)
        return {line_id: place for line_id, _, place in _intact_lines(data, segment, 0)}

    def link_into(self, part: PartFolder, segment: LogSegment) -> None:
        """Add what has been read of a segment to a snapshot, durably."""
        with self._lock:  # A read in progress has passed on lines that `file` does not cover yet.
            file = segment.file
        with durable.closing(self.open_segment(file.path)) as fd:
            if segment.synced_bytes < file.size_bytes:  # A writer may not have synced it yet.
                durable.fsync_and_close(durable.duplicate(fd, file.path), file.path)
                segment.synced_bytes = file.size_bytes
            if (copy := part.link_or_copy(file.path, fd, file)) is not None:
                durable.close(copy)

    def adopt(self, saved: SavedFolder, segment: LogSegment) -> None:
        """Make a result of `scan_saved` part of this log, so that it outlives its snapshot."""
        fd, _ = saved.open_file(segment.file.path)
        with durable.closing(fd), self._log.opened_folder(create=True) as folder:
            name = self._own(segment)
            if not durable.link(fd, name, folder):
                self._write(name, _read(fd, 0, segment.file.size_bytes))

    def _own(self, segment: LogSegment) -> str:
        """Give a segment a name in this log that no writer appends to, and return it."""
        with self._lock:
            name = self._log.segment_name(next(self._own_numbers), "c")
            segment.file = evolve(segment.file, path=name)
            self._segments[name] = segment
            self._on_disk.add(name)
        return name

    def _write(self, name: str, data: bytes) -> None:
        with self._log.opened_folder() as folder:
            try:
                with durable.closing(durable.create_file(name, folder)) as fd:
                    append_durably(fd, data, name)
            except OSError:
                with self._lock:  # Turns may be waiting for this space.
                    self._remove(name)
                raise

    def _remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            durable.remove_below(self._log.folder, (self._log.name, name))
        self._on_disk.discard(name)

    def remove_other_logs(self, *, but: str = "") -> None:
        """Delete the logs that killed jobs have left in the folder, as far as possible."""
        with contextlib.suppress(OSError):
            folder = self._log.folder
            with durable.closing(durable.open_below(folder.parent, (folder.name,))) as fd:
                # The logs of local rollouts have longer names, and another owner.
                others = {it for it in os.listdir(fd) if len(it) <= len(self._log.name)}
            for name in others - {self._log.name, but}:
                with contextlib.suppress(OSError):
                    remove_tree(folder / name)

    def close(self, *, deletes: bool = True) -> None:
        """Delete the log or sync it, as far as possible. Snapshots have links to its segments."""
        if not deletes and self.newest is not None:
            with contextlib.suppress(OSError):
                self._log.append([SYNC])
        self._log.close()
        with self._lock, contextlib.suppress(OSError):
            durable.close(self._fd)
            self._fd = -1
            self.newest = None
            if deletes:
                remove_tree(self._log.folder / self._log.name)
                self._log.folder.rmdir()


class LogCursor:
    """Reads a log's bytes from a position on, for a copy elsewhere. It blocks, and raises OSError.

    It retains no segment, and verifies no line.

    Attributes:
        segment: The number of the segment that it has read last.
        offset: Where that read has ended.
        is_behind: Whether the log had more bytes then.
    """

    def __init__(self, log: LogWriter, position: LogPosition) -> None:
        self._log = log
        self.segment = position.segment
        self.offset = position.offset
        self.is_behind = False
        self._has_read_segment = False
        self._overlap = b""  # the last bytes that it has read of this segment
        self._is_valid = True

    def can_continue(self, position: LogPosition) -> bool:
        """Return whether it has reached this position, and the log still has what it has read."""
        return self._is_valid and (self.segment, self.offset) >= (position.segment, position.offset)

    def read(self, limit_bytes: int) -> bytes:
        """Return the next whole lines of one segment: about so many bytes, or one longer line."""
        if self._has_read_segment:
            self.segment += 1
            self.offset = 0
            self._overlap = b""
            self._has_read_segment = False
        self.is_behind = False
        # A segment is complete only if the next one existed before it was read.
        following = self._log.folder / self._log.name / self._log.segment_name(self.segment + 1)
        is_complete = durable.exists(following)
        try:
            with self._log.opened_folder() as folder:
                fd = durable.open_file(self._log.segment_name(self.segment), folder)
        except FileNotFoundError:
            return b""
        with durable.closing(fd):
            size_bytes = os.fstat(fd).st_size
            data = b""
            stop = self.offset
            while stop < size_bytes and data.find(b"\n", 1) < 0:
                stop = min(size_bytes, stop + limit_bytes)
                data += _read(fd, self.offset + len(data), stop)
            # Bytes whose fsync has failed may disappear, and other lines then take their place.
            overlap = _read(fd, self.offset - len(self._overlap), self.offset)
        self._is_valid = overlap == self._overlap
        self.is_behind = is_complete or stop < size_bytes or not self._is_valid
        if not self._is_valid:
            return b""
        self._has_read_segment = is_complete and stop >= size_bytes
        if not self._has_read_segment:
            data = data[: data.rfind(b"\n") + 1]
        self.offset += len(data)
        self._overlap = (self._overlap + data[-_OVERLAP_BYTES:])[-_OVERLAP_BYTES:]
        return data


def lines_after(
    folder: Path, position: LogPosition, root_key: bytes | None
) -> Iterator[tuple[str, bytes]]:
    """Yield the id and content of each later line, up to the first that is missing or damaged.

    With a key, a line without its signature counts as damaged. One that a full disk has cut off
    does not, provided that its writer has repeated it later.
    """
    key = key_of_log(root_key, position.name)
    lines = _lines_from(LogWriter(folder, position.name), position)
    if position.line_id:  # The snapshot names this line, so it needs no signature.
        first = next(lines, b"")
        if not _checked(first) or id_of(first) != position.line_id:
            return
    signature = b""
    fragments = set[bytes]()  # the broken lines that have not been repeated yet
    waiting: list[tuple[str, bytes]] = []
    for line in lines:
        if (content := _checked(line)) is None:
            is_signature = len(line) == _SIGNATURE_CHARS
            fragments |= {signature, b"" if is_signature else line} - {b""}
            signature = line if is_signature else b""
            continue
        if not _is_signed(line, signature, key):
            _log.warning(
                "A line of the log in %s is not signed with this key, so the work from there on is "
                "repeated. Unless you have added or changed the key, check who can write there.",
                folder,
            )
            return
        waiting.append((id_of(line), content))
        fragments = {it for it in fragments if not _is_start_of(it, line, signature)}
        if not fragments:
            yield from waiting
            waiting.clear()
        signature = b""


def _is_start_of(fragment: bytes, line: bytes, signature: bytes) -> bool:
    """Return whether an earlier attempt to write this line, with another nonce, has left it."""
    is_of_line = len(fragment) < len(line) and line.startswith(fragment[: len(line) - _NONCE_CHARS])
    return is_of_line or signature.startswith(fragment)


def _lines_from(log: LogWriter, position: LogPosition) -> Iterator[bytes]:
    for number in itertools.count(position.segment):
        try:
            with log.opened_folder() as folder:
                fd = durable.open_file(log.segment_name(number), folder)
        except FileNotFoundError:
            return
        with durable.closing(fd):
            size_bytes = os.fstat(fd).st_size
            data = _read(fd, position.offset if number == position.segment else 0, size_bytes)
        yield from filter(None, data.split(b"\n"))


def scan_saved(saved: SavedFolder, name: str, on_line: OnLine) -> LogSegment:
    """Pass on each intact line of a snapshot's segment, and return that segment."""
    fd, expected = saved.open_file(name)
    with durable.closing(fd):
        data = _read(fd, 0, min(expected.size_bytes, os.fstat(fd).st_size))
    file = _entry(name, data)
    segment = LogSegment(file, len(data), is_damaged=file.sha256 != expected.sha256)
    for line in _intact_lines(data, segment, 0):
        on_line(*line)
    return segment


def read_lines(
    open_segment: OpenSegment, places: Mapping[str, Place | None]
) -> Iterator[tuple[str, bytes]]:
    """Yield the id and content of each of these lines that is intact, in any order."""
    by_segment: dict[LogSegment, dict[str, Place]] = {}
    for line_id, place in places.items():
        if place is not None:
            by_segment.setdefault(place.segment, {})[line_id] = place
    for segment, wanted in by_segment.items():
        with durable.closing(open_segment(segment.file.path)) as fd:
            for line_id, place in wanted.items():
                line = _read(fd, place.offset, place.offset + place.size_bytes)
                if (content := _checked(line)) and id_of(line) == line_id:
                    yield line_id, content
                else:
                    segment.is_suspect = True


def _number_in(segment_name: str) -> str:
    return segment_name.rpartition("-")[2].removesuffix(".log")


def _framed(lines: Iterable[bytes], key: bytes = b"") -> bytes:
    """Join lines for one write. The nonce lets the reader tell it from an earlier attempt."""
    nonce = secrets.token_hex(_NONCE_CHARS // 2).encode()
    if key:
        lines = (b"%b\n%b" % (_signature(line, key), line) for line in lines)
    end = b" %b\n" % nonce
    return b"".join([piece for line in lines for piece in (b"\n", line, end)])


def _signature(line: bytes, key: bytes) -> bytes:
    return hmac.digest(key, line[:_ID_CHARS], "sha256").hex()[:_SIGNATURE_CHARS].encode()


def _is_signed(line: bytes, signature: bytes, key: bytes) -> bool:
    return not key or hmac.compare_digest(signature, _signature(line, key))


def _intact_lines(
    data: bytes, segment: LogSegment, offset: int, key: bytes = b"", start: int = 0
) -> Iterator[tuple[str, bytes, Place]]:
    """Yield the lines from `start` on. `offset` is that of the data in its segment."""
    previous = start
    while (stop := data.find(b"\n", start)) >= 0:
        if stop - start > _ID_CHARS + _NONCE_CHARS + 2:
            content = data[start + _ID_CHARS + 1 : stop - _NONCE_CHARS - 1]
            line_id = _digest(content)
            is_signed = not key or _is_signed(line_id, data[previous : max(0, start - 1)], key)
            if is_signed and data.startswith(line_id, start):
                yield line_id.decode(), content, Place(segment, offset + start, stop - start)
        previous = start
        start = stop + 1


def _checked(line: bytes) -> bytes | None:
    content = line[_ID_CHARS + 1 : -_NONCE_CHARS - 1]
    return content if content and line.startswith(_digest(content)) else None


def _digest(content: bytes) -> bytes:
    return hashlib.sha256(content).hexdigest()[:_ID_CHARS].encode()


def _entry(name: str, data: bytes) -> FileEntry:
    return FileEntry(name, len(data), hashlib.sha256(data).hexdigest())


def _read(fd: int, start: int, stop: int) -> bytes:
    """Read a range, or what the file has of it, with zeros in place of unreadable blocks."""
    pieces = []
    while start < stop:
        try:
            piece = os.pread(fd, stop - start, start)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            piece = _read_block(fd, start)[: stop - start]
        if not piece:
            break
        pieces.append(piece)
        start += len(piece)
    return b"".join(pieces)


def _read_block(fd: int, start: int) -> bytes:
    size_bytes = _BLOCK_BYTES - start % _BLOCK_BYTES
    with contextlib.suppress(OSError):
        return os.pread(fd, size_bytes, start)
    os.fstatvfs(fd)  # This raises if the file server is unreachable, which is no damage.
    return bytes(size_bytes)
