"""Keyed records that snapshots share, so that unchanged records are not written again (F8).

A writer appends the changed records of all its collections to one file, the head of its log. A save
adds an index line, fsyncs the head, and hard-links it and the earlier segments. So every snapshot
is self-contained, and a save needs one fsync if a record changed, and otherwise none.

A segment starts as an anonymous open file, and only the process that created it appends to it.
"""

from __future__ import annotations

import errno
import hashlib
import secrets
import weakref
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from io import BytesIO
from itertools import accumulate, compress, filterfalse, repeat
from operator import ne
from pathlib import Path
from typing import Any

from attrs import define, field

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import FileEntry, RestoredRecords
from quiesce.storage.disk import durable
from quiesce.storage.format import names
from quiesce.storage.parts import log_index
from quiesce.storage.parts.part import BUFFER_BYTES, Data, PartFolder, SavedFolder

SMALL_BYTES = 1 << 17  # By default, a collection up to this size is rewritten as one plain file.
SEGMENT_BYTES = 1 << 23  # A head of this size is closed. A reader holds the head in memory.
SLACK_BYTES = 1 << 17  # Less obsolete data than this is not worth a new head.
MAX_SEGMENTS = 12
_UNKNOWN, _GONE = object(), object()  # sentinels that equal no version


@define(eq=False)
class RecordBatch:
    """A batch of encoded records in one buffer, which a thread writes at once."""

    keys: list[str] = field(factory=list)
    versions: list[Any] = field(factory=list)
    lengths: list[int] = field(factory=list)
    size_bytes: int = 0
    _data: bytearray = field(factory=bytearray)

    def add(self, key: str, version: Any, line: bytes) -> None:
        """Append an encoded record to the buffer, and track its key and version."""
        self.keys.append(key)
        self.versions.append(version)
        self.lengths.append(len(line))
        self._data[self.size_bytes : self.size_bytes + len(line)] = line
        self.size_bytes += len(line)

    @property
    def data(self) -> memoryview:
        """A view of the buffer, which must be released before the next `add`."""
        return memoryview(self._data)[: self.size_bytes]

    def lines(self) -> Iterator[tuple[str, bytes]]:
        """Yield each key with a copy of its record."""
        return zip(self.keys, map(BytesIO(self.data).read, self.lengths), strict=True)

    def clear(self) -> None:
        """Empty the batch but keep its buffer, since allocating takes longer than filling it."""
        for column in (self.keys, self.versions, self.lengths):
            column.clear()
        self.size_bytes = 0


class _Segment:
    """An open file of records. It owns `fd`, and `restored` describes what that already holds."""

    def __init__(self, name: str, fd: int, restored: FileEntry | None = None) -> None:
        self.name = name
        self.size_bytes = restored.size_bytes if restored else 0
        self.unsynced_bytes = 0
        self.is_retiring = False  # whether this save rewrites its records
        self._restored = restored
        self._hash = hashlib.sha256()
        self._was_linked = False
        self._fd = fd
        self._close = weakref.finalize(self, durable.close, fd)  # No thread can use it by then.

    @property
    def is_lost(self) -> bool:
        """Whether the file was truncated, or cannot be linked because its snapshots are deleted."""
        return self._was_linked and not durable.is_named_file(self._fd, self.size_bytes)

    def append(self, data: Data) -> None:
        # Writing would leave a hole, which hides the damage from this save and all later ones.
        if self._was_linked and durable.is_shorter(self._fd, self.size_bytes):
            raise OSError(errno.EIO, "the file was truncated after it was written", self.name)
        durable.write_all(self._fd, data, self.name)
        if len(data) >= BUFFER_BYTES:
            durable.begin_writeback(self._fd, self.size_bytes, len(data))
        self._hash.update(data)
        self.size_bytes += len(data)
        self.unsynced_bytes += len(data)

    def sync(self) -> None:
        if self.unsynced_bytes:
            durable.crash_point("file_written")
            # Some FUSE file systems store data only when a descriptor is closed.
            durable.fsync_and_close(durable.duplicate(self._fd, self.name), self.name)
            self.unsynced_bytes = 0

    def link_into(self, part: PartFolder) -> None:
        self.sync()
        entry = self._restored or FileEntry(self.name, self.size_bytes, self._hash.hexdigest())
        copy = part.link_or_copy(self.name, self._fd, entry)
        if copy is None:
            self._was_linked = True
            return
        with durable.closing(copy):
            if part.finish_file(self.name).sha256 != entry.sha256:
                raise OSError(errno.EIO, "the file changed on disk after it was written", self.name)
            if part.can_link(copy):  # NFS links only files that have a name.
                self._close()
                self._fd = durable.duplicate(copy, self.name)
                self._close = weakref.finalize(self, durable.close, self._fd)
                self._was_linked = True


# (segment, offset, length), as a plain tuple because there is one per record.
_At = tuple[_Segment, int, int]


class SegmentedRecords:
    """One collection of a `RecordLog`. It tracks where the newest record of each key is."""

    def __init__(self, small_bytes: int, *, may_drift: bool) -> None:
        self._small_bytes = small_bytes
        self._may_drift = may_drift
        self._versions: dict[str, Any] = {}
        self._lines: dict[str, bytes] = {}  # the records, as long as they are small
        self._at: dict[str, _At] = {}  # the records otherwise
        self._copies: dict[str, bytes] = {}  # of the records that were logged while they were few
        self._live_bytes = Counter[_Segment]()
        self._edges = defaultdict[_Segment, set[int]](set)  # of the ranges that hold live records
        self._indexed: dict[_Segment, set[int]] = {}  # the edges according to the head's index

    def stale(
        self, versions: Mapping[str, Any], dirty_keys: dict[str, None] | None = None
    ) -> list[str]:
        """Return the keys that must be written, because they changed or are being compacted.

        Args:
            versions: The current version of every record. Keys that it lacks are dropped.
            dirty_keys: The keys that may be new, changed or deleted, or None to check all. It is
                updated in place to hold only the keys that are still stale.
        """
        if dirty_keys is None:
            dirty_keys = dict.fromkeys(self._changed(versions))
        elif not self._versions:  # Nothing was written yet, or the log was reset.
            dirty_keys.update(dict.fromkeys(versions))
        # Avoid a Python-level loop, because there may be hundreds of thousands of keys.
        known = map(self._versions.get, dirty_keys, repeat(_UNKNOWN))
        differ = list(
            compress(dirty_keys, map(ne, known, map(versions.get, dirty_keys, repeat(_GONE))))
        )
        stale = dict.fromkeys(key for key in differ if key in versions)
        for key in differ:
            if key not in versions and key in self._versions:
                self._drop(key)
        dirty_keys.clear()
        dirty_keys.update(stale)
        if any(segment.is_retiring for segment in self._live_bytes):
            stale |= dict.fromkeys(key for key, at in self._at.items() if at[0].is_retiring)
        return list(stale)

    def _changed(self, versions: Mapping[str, Any]) -> list[str]:
        """Return the keys that `versions` adds, changes or lacks, compared with what is stored."""
        known = map(self._versions.get, versions, repeat(_UNKNOWN))
        changed = list(compress(versions, map(ne, known, versions.values())))
        added = sum(key not in self._versions for key in changed)
        if len(self._versions) + added > len(versions):
            changed += filterfalse(versions.__contains__, self._versions)
        return changed

    @property
    def needs_comparing(self) -> bool:
        """Whether records may change under one version, and are few enough to check them all."""
        return self._may_drift and self._live_bytes.total() <= SMALL_BYTES

    def is_stored(self, key: str, line: bytes) -> bool:
        """Return whether the log is known to have exactly this line as the key's record."""
        return self._copies.get(key) == line

    @property
    def _is_plain(self) -> bool:
        return bool(self._small_bytes) and not self._at

    def _hold(self, batch: RecordBatch) -> bool:
        """Take the records into memory if the collection stays small, or else return False."""
        size_bytes = batch.size_bytes + sum(map(len, self._lines.values()))
        if not self._is_plain or size_bytes > self._small_bytes:
            return False
        self._lines.update(batch.lines())
        self._versions.update(zip(batch.keys, batch.versions, strict=True))
        return True

    def _append(self, head: _Segment, batch: RecordBatch) -> None:
        """Write the records to `head`, after those that were held in memory."""
        if self._lines:
            held = RecordBatch()
            for key, line in self._lines.items():
                held.add(key, self._versions[key], line)
            self._lines = {}
            self._append(head, held)
        for key in self._at.keys() & batch.keys:
            self._drop(key)
        offset = head.size_bytes
        head.append(batch.data)
        self._mark(head, offset, batch.size_bytes, +1)
        places = zip(
            repeat(head), accumulate(batch.lengths, initial=offset), batch.lengths, strict=False
        )
        self._at.update(zip(batch.keys, places, strict=True))
        self._versions.update(zip(batch.keys, batch.versions, strict=True))
        if self.needs_comparing:
            self._copies.update(batch.lines())

    def _drop(self, key: str) -> None:
        """Mark a key's record as obsolete."""
        del self._versions[key]
        self._copies.pop(key, None)
        if self._lines.pop(key, None) is None:
            self._mark(*self._at.pop(key), -1)

    def _mark(self, segment: _Segment, offset: int, length: int, sign: int) -> None:
        """Add a range to the live ones, or remove it if `sign` is negative."""
        self._edges[segment] ^= {offset, offset + length}
        self._live_bytes[segment] += sign * length
        if not self._live_bytes[segment]:
            del self._live_bytes[segment], self._edges[segment]

    def _index_changes(self) -> dict[str, list[int]]:
        """Return the edges that have appeared or disappeared since the last call, by file."""
        changes = {}
        for segment in self._indexed | self._edges:
            edges, indexed = self._edges.get(segment, set()), self._indexed.pop(segment, set())
            if edges != indexed:
                changes[segment.name] = sorted(edges ^ indexed)
                indexed = edges.copy()
            if indexed:
                self._indexed[segment] = indexed
        return changes


class RecordLog:
    """One writer's collections of keyed records, in files that successive snapshots share.

    It is not thread-safe. After an OSError it must not be used again, because the content of its
    files beyond what snapshots hold is then unknown (F1.4).
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._id = secrets.token_hex(6)  # A path in a snapshot never gets other content.
        self._number = 0
        self._collections: dict[str, SegmentedRecords] = {}
        self._segments: list[_Segment] = []
        self._head: _Segment | None = None
        self._indexed = set[str]()  # the collections that the head's index names
        self._index_end = 0  # the head's size after its last index line
        self._last_appended = ""

    @property
    def has_files(self) -> bool:
        return bool(self._segments)

    def collection(
        self, name: str, small_bytes: int, *, may_drift: bool = False
    ) -> SegmentedRecords:
        """Return a collection. While it has at most `small_bytes`, snapshots do not share it.

        `may_drift` says that a record may change although its version does not.
        """
        if name not in self._collections:
            self._collections[name] = SegmentedRecords(small_bytes, may_drift=may_drift)
        return self._collections[name]

    def plan(self, *, compact: bool) -> None:
        """Choose the segments whose records count as stale in the write that now begins.

        These are the ones that are mostly obsolete or lost. If there are too many segments, the two
        smallest are merged too. More follow in order of size, until one is much larger than those
        before it combined. This way an unchanged record is rewritten only a few times.
        """
        live_bytes = self._live_bytes()
        for segment in self._segments:
            slack_bytes = SLACK_BYTES if segment is self._head else 0
            is_wasteful = segment.size_bytes > 2 * live_bytes[segment] + slack_bytes
            segment.is_retiring = compact and (is_wasteful or segment.is_lost)
        closed = [segment for segment in self._segments if segment is not self._head]
        if compact and len(closed) >= MAX_SEGMENTS:
            closed.sort(key=lambda segment: segment.size_bytes)
            smaller_bytes = closed[1].size_bytes
            for segment in closed:
                if segment.size_bytes > smaller_bytes:
                    break
                segment.is_retiring = True
                smaller_bytes += segment.size_bytes
        if self._head is not None and self._head.is_retiring:
            self._head = None

    def continue_from(self, name: str, restored: RestoredRecords) -> None:
        """Reuse the restored snapshot's files, so that the next save writes only changes.

        Nothing happens if the collection already has records. If the restored files cannot be used,
        all records are written again.
        """
        records, saved = self._collections[name], restored.saved
        locations = [location for _, location in restored.records.values()]
        paths = sorted({location.path for location in locations})
        is_small = sum(location.length for location in locations) <= records._small_bytes
        if records._versions or is_small or len(paths) > 2 * MAX_SEGMENTS:
            return
        if not isinstance(saved, SavedFolder):
            return
        try:
            segments = {path: self._restored_segment(saved, path) for path in paths}
        except (OSError, SnapshotRejected):
            return
        for key, (version, (path, offset, length)) in restored.records.items():
            records._at[key] = segments[path], offset, length
            records._versions[key] = version
            records._mark(segments[path], offset, length, +1)

    def _restored_segment(self, saved: SavedFolder, path: str) -> _Segment:
        """Return a restored file as a closed segment, which several collections may use."""
        fd, entry = saved.open_file(path.rpartition("/")[2])
        segment = _Segment(self._next_name(), fd, entry)
        if not durable.is_own_file(fd, entry.size_bytes):
            raise OSError(errno.EPERM, "the file is truncated or belongs to another user", path)
        for known in self._segments:
            if known._restored == entry:
                return known
        self._segments.append(segment)
        self._head = None  # Readers take the segment with the highest number for the head.
        return segment

    def append(self, name: str, batch: RecordBatch) -> None:
        """Add records to a collection. They replace earlier ones that have the same keys."""
        records = self._collections[name]
        if batch.keys and not records._hold(batch):
            # Large collections get files of their own, since reading one hashes all of its files.
            may_switch = name != self._last_appended and len(self._segments) < MAX_SEGMENTS
            continued = None if may_switch else self._head
            records._append(continued or self._head_with_room(), batch)
            self._last_appended = name

    def sync_ahead(self) -> None:
        """Fsync whatever would take long to fsync in a save's pause."""
        for segment in self._segments:
            if segment.unsynced_bytes >= BUFFER_BYTES:
                segment.sync()

    def link_into(self, part: PartFolder, used: Collection[str]) -> None:
        """Add the collections named in `used` to a snapshot, and forget all others."""
        shared = {}
        for name in used:
            if (records := self._collections[name])._is_plain:
                part.create(f"{name}.jsonl").write(b"".join(records._lines.values()))
            else:
                shared[name] = records
        self._collections = shared
        if self._indexed - shared.keys():
            self._head = None  # An index line cannot remove a collection.
        live = set(self._live_bytes())
        if shared:
            head = self._head_with_room()
            changes = {name: records._index_changes() for name, records in shared.items()}
            # Records that were written ahead may be gone again, and then change no range.
            has_grown = head.size_bytes != self._index_end
            if has_grown or any(changes.values()) or self._indexed != shared.keys():
                head.append(log_index.encode(changes))
                self._indexed = set(shared)
                self._index_end = head.size_bytes
            live.add(head)
        else:
            self._head = None
        self._segments = [segment for segment in self._segments if segment in live]
        for segment in self._segments:
            segment.link_into(part)
        self.forget_small()

    def forget_small(self) -> None:
        """Forget the records of small collections, which each save rewrites in full."""
        for records in self._collections.values():
            if records._live_bytes.total() <= records._small_bytes:
                for key in list(records._versions):
                    records._drop(key)

    def close(self) -> None:
        """Close the files in this thread, except for one that another thread is still using."""
        self._collections = {}
        self._segments = []
        self._head = None

    def _head_with_room(self) -> _Segment:
        if self._head is None or self._head.size_bytes >= SEGMENT_BYTES:
            # On NFS the file has a temporary name, which must not end up in a snapshot.
            with durable.closing(durable.open_below(self._root, ())) as root_fd:
                self._head = _Segment(self._next_name(), durable.unnamed_file(root_fd, self._root))
            # Saves that keep failing after their precopy would otherwise fill the disk.
            live = self._live_bytes()
            self._segments = [*(it for it in self._segments if it in live), self._head]
            self._indexed = set()
            for records in self._collections.values():
                records._indexed = {}
        return self._head

    def _next_name(self) -> str:
        self._number += 1
        return names.segment_name(self._id, self._number)

    def _live_bytes(self) -> Counter[_Segment]:
        return sum((records._live_bytes for records in self._collections.values()), Counter())
