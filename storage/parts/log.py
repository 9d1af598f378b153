"""Keyed records that snapshots share, so that unchanged records are not written again (F8).

    journals-000004.jsonl   a segment, which is complete, fsynced, hashed and never appended to
    journals.index.jsonl    the list of segments, and their dead (replaced or deleted) lines

A segment starts as an anonymous open file, and each snapshot hard-links it. So every snapshot is
self-contained, and a crashed process leaves no segment that a later one could mistake for valid.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from io import BytesIO
from itertools import accumulate, compress, filterfalse, repeat
from operator import ne
from typing import Any

from attrs import define, field

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import FileEntry, RestoredRecords
from quiesce.storage.disk import durable
from quiesce.storage.disk.durable import CancellableLock
from quiesce.storage.format import names
from quiesce.storage.parts.part import HashingWriter, PartFolder, SavedFolder

SMALL_BYTES = 1 << 17  # A log up to this size is rewritten for each snapshot, as one plain file.
MAX_SEGMENTS = 8
_UNKNOWN, _GONE = object(), object()  # sentinels that equal no version


@define(eq=False)
class RecordBatch:
    """A batch of encoded records in one buffer, which a thread writes at once."""

    keys: list[str] = field(factory=list)
    versions: list[Any] = field(factory=list)
    lengths: list[int] = field(factory=list)
    _data: BytesIO = field(factory=BytesIO)

    def add(self, key: str, version: Any, line: bytes) -> None:
        """Append an encoded record to the buffer, and track its key and version."""
        self.note(key, version, self._data.write(line))

    def note(self, key: str, version: Any, length: int) -> None:
        """Track a record's key, version and length in bytes, without buffering its content."""
        self.keys.append(key)
        self.versions.append(version)
        self.lengths.append(length)

    @property
    def size_bytes(self) -> int:
        return self._data.tell()

    @property
    def data(self) -> memoryview:
        """A view of the buffer, which must be released before the next `add`."""
        return self._data.getbuffer()[: self.size_bytes]

    def clear(self) -> None:
        """Empty the batch but keep its buffer, since allocating takes longer than filling it."""
        for column in (self.keys, self.versions, self.lengths):
            column.clear()
        self._data.seek(0)


@define(eq=False)
class _Segment:
    """An immutable file of records. `dead` maps each obsolete line's offset to its length."""

    number: int
    fd: int
    entry: FileEntry  # as recorded when the segment was written
    dead: dict[int, int] = field(factory=dict)
    dead_bytes: int = 0
    linked: bool = False

    def __attrs_post_init__(self) -> None:
        weakref.finalize(self, durable.close, self.fd)  # No thread can be reading it by then.

    @property
    def wasteful(self) -> bool:
        """Whether this record file should be rewritten: it is mostly obsolete, or cannot be linked.

        It cannot be hard-linked once all of its snapshots are deleted, as after an aborted save.
        """
        return 2 * self.dead_bytes > self.entry.size_bytes or (
            self.linked and not durable.has_name(self.fd)
        )


# (segment, offset, length), as a plain tuple because there is one per record.
_At = tuple[_Segment, int, int]


class SegmentedRecords:
    """Keyed records in immutable files (segments), which successive snapshots share.

    It tracks which segment holds the newest record of each key, and is not thread-safe.

    `link_into` does disk I/O. A log of at most `small_bytes` is not shared between snapshots.
    """

    def __init__(self, name: str, small_bytes: int = SMALL_BYTES) -> None:
        self.name, self._small_bytes = name, small_bytes
        self._at: dict[str, _At] = {}
        self._versions: dict[str, Any] = {}  # has the same keys as `_at`
        self._segments: list[_Segment] = []
        self._number = 0

    def stale(
        self,
        versions: Mapping[str, Any],
        dirty_keys: dict[str, None] | None = None,
        *,
        compact: bool = False,
    ) -> list[str]:
        """Return the keys that must be written, because no segment has their current version.

        Args:
            versions: The current version of every record. Keys that it lacks are dropped.
            dirty_keys: The keys that may be new, changed or deleted, or None to check all. It is
                updated in place to hold only the keys that are still stale.
            compact: Also return the keys in segments that are due for compaction.
        """
        if dirty_keys is None:
            dirty_keys = dict.fromkeys(self._changed(versions))
        elif not self._at:  # Nothing was written yet, or the log was reset.
            dirty_keys.update(dict.fromkeys(versions))
        # Avoid a Python-level loop, because there may be hundreds of thousands of keys.
        known = map(self._versions.get, dirty_keys, repeat(_UNKNOWN))
        differ = list(
            compress(dirty_keys, map(ne, known, map(versions.get, dirty_keys, repeat(_GONE))))
        )
        stale = dict.fromkeys(key for key in differ if key in versions)
        for key in differ:
            if key not in versions and key in self._at:
                self._drop(key)
        dirty_keys.clear()
        dirty_keys.update(stale)
        if compact and (to_compact := self._segments_to_compact()):
            stale |= dict.fromkeys(
                key for key, at in self._at.items() if at[0].number in to_compact
            )
        return list(stale)

    def _changed(self, versions: Mapping[str, Any]) -> list[str]:
        """Return the keys that `versions` adds, changes or lacks, compared with what is stored."""
        known = map(self._versions.get, versions, repeat(_UNKNOWN))
        changed = list(compress(versions, map(ne, known, versions.values())))
        added = sum(key not in self._versions for key in changed)
        if len(self._versions) + added > len(versions):
            changed += filterfalse(versions.__contains__, self._versions)
        return changed

    def _segments_to_compact(self) -> frozenset[int]:
        """Return the numbers of the record files to merge into a new one.

        Files that are mostly obsolete or cannot be hard-linked are always merged. If there are too
        many files, the two smallest are merged too. More follow in order of size, until one is much
        larger than those before it combined. This way an unchanged record is rewritten only a few
        times, however many saves there are.
        """
        to_compact = {segment.number for segment in self._segments if segment.wasteful}
        if len(self._segments) >= MAX_SEGMENTS:
            by_size = sorted(self._segments, key=lambda segment: segment.entry.size_bytes)
            smaller_bytes = by_size[1].entry.size_bytes
            for segment in by_size:
                if segment.entry.size_bytes > smaller_bytes:
                    break
                to_compact.add(segment.number)
                smaller_bytes += segment.entry.size_bytes
        return frozenset(to_compact)

    def continue_from(self, restored: RestoredRecords) -> None:
        """Reuse the restored snapshot's record files, so that the next save writes only changes.

        Nothing happens if this object already has record files. If the restored files cannot be
        used, all records are written again (F8.7).
        """
        if self._segments or not isinstance(restored.saved, SavedFolder):
            return
        segments: dict[str, _Segment] = {}
        try:
            for file, dead in restored.saved.segments(restored.name).items():
                fd, entry = restored.saved.open_file(file)
                self._number += 1
                segment = _Segment(self._number, fd, entry, dead, sum(dead.values()), linked=True)
                if not durable.is_own_file(fd, entry.size_bytes):
                    return
                segments[entry.path] = segment
        except (OSError, SnapshotRejected):
            return
        live_bytes = {
            path: loaded.entry.size_bytes - loaded.dead_bytes for path, loaded in segments.items()
        }
        used = [segment for path, segment in segments.items() if live_bytes[path]]
        for _, location in restored.records.values():
            live_bytes[location.path] -= location.length
        if any(live_bytes.values()):  # A line without a key could never be marked as dead.
            return
        self._segments = used
        for key, (version, (path, offset, length)) in restored.records.items():
            self._at[key], self._versions[key] = (segments[path], offset, length), version

    def writing(self, fd: int) -> SegmentWriter:
        """Return a writer for a new file of changed records. `fd` is an open anonymous file."""
        self._number += 1
        return SegmentWriter(self, self._number, fd)

    def _add_segment(self, segment: _Segment, written: RecordBatch) -> None:
        """Register a finished record file, and mark older copies of its records as obsolete.

        `written` has the key, version and length of each of its records.
        """
        if written.keys:
            self._segments.append(segment)
        for key in self._at.keys() & written.keys:
            self._drop(key)
        begins = accumulate(written.lengths, initial=0)
        places = zip(repeat(segment), begins, written.lengths, strict=False)
        self._at.update(zip(written.keys, places, strict=True))
        self._versions.update(zip(written.keys, written.versions, strict=True))

    def link_into(self, part: PartFolder) -> None:
        """Hard-link or copy all record files into a participant's folder of a snapshot.

        If there are several files, or some records were since replaced or deleted, an index file is
        added. It tells readers which files to read and which lines to skip.
        """
        alone = len(self._segments) <= 1 and not any(segment.dead for segment in self._segments)
        index = None if alone else part.records(names.index_name(self.name).removesuffix(".jsonl"))
        if not self._segments:
            part.create(f"{self.name}.jsonl")
        for segment in self._segments:
            file = f"{self.name}.jsonl" if alone else names.segment_name(self.name, segment.number)
            copy = part.link_or_copy(file, segment.fd, segment.entry)
            if copy is not None:
                weakref.finalize(segment, durable.close, copy)
                segment.fd = copy  # The copy has a name, so the next snapshot can link it.
            segment.linked = True
            if index is not None:
                index({"file": file, "dead": [list(at) for at in segment.dead.items()]})

    def forget_if_small(self) -> None:
        """Stop reusing the record files if they are small enough to rewrite for each snapshot."""
        if self.size_bytes <= self._small_bytes:
            self.forget()

    def forget(self) -> object:
        """Drop all segments, so that every record is written again.

        Call this after an error, when the content on disk is unknown (F1.4). The returned object
        only keeps the old files open, so the caller decides when they close by releasing it.
        """
        forgotten = self._at, self._segments
        self._at, self._segments, self._versions = {}, [], {}
        return forgotten

    def _drop(self, key: str) -> None:
        """Mark a key's record as obsolete, and drop its segment if no live record is left."""
        segment, offset, length = self._at.pop(key)
        del self._versions[key]
        segment.dead[offset] = length
        segment.dead_bytes += length
        if segment.dead_bytes == segment.entry.size_bytes:
            self._segments.remove(segment)

    @property
    def size_bytes(self) -> int:
        """The total size of the segment files, including obsolete lines."""
        return sum(segment.entry.size_bytes for segment in self._segments)


class SegmentWriter:
    """Writes one file of records (a segment). It can be dropped while another thread writes."""

    def __init__(self, log: SegmentedRecords, number: int, fd: int) -> None:
        self._log, self._number, self._written = log, number, RecordBatch()
        self._lock = CancellableLock(lambda: file.drop())  # noqa: PLW0108  there is no file yet
        self._file = file = HashingWriter(fd, f"{log.name}.jsonl", self._lock)

    def add(self, key: str, version: Any, line: bytes) -> None:
        """Append one encoded record to the segment, and track its key and version."""
        self._file.write(line)
        self._written.note(key, version, len(line))

    def add_all(self, lines: RecordBatch) -> None:
        """Append a batch of encoded records to the segment."""
        self._file.write(lines.data)
        self._written.keys += lines.keys
        self._written.versions += lines.versions
        self._written.lengths += lines.lengths

    def end(self) -> None:
        """Fsync the segment and add it to the log. If this raises OSError, it is never added."""
        with self._lock:
            fd = self._file.duplicate_fd()
            # Close it now, since a later close might block the event loop.
            with durable.close_on_error(fd):
                segment = _Segment(self._number, fd, self._file.finish())
            self._log._add_segment(segment, self._written)

    def drop(self) -> None:
        """Cancel the writing. Safe to repeat, from any thread, and after `end`."""
        self._lock.cancel()
