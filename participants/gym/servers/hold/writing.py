"""Writes a Gym server's part: as much as possible before the pause, and the rest in it (H4).

Per-rollout records are stored in a `SegmentedRecords`, which carries over those that have not
changed since the last snapshot. A rollout that cannot be serialized is left out, and the others are
still saved.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from attrs import evolve, frozen

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import BadValue, Refused
from quiesce.fsm.ports.store import FileEntry, RestoredRecords
from quiesce.fsm.running import gc_control
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.deltas import Changes, DeltaSender, with_lists
from quiesce.participants.gym.servers.hold.chunked_records import rollout_of
from quiesce.participants.gym.servers.hold.part import (
    IsIdle,
    KeyedRecords,
    Part,
    PartExport,
    SavedLines,
    run_disk_io,
)
from quiesce.storage.disk import durable
from quiesce.storage.disk.tree import remove_tree, run_parallel
from quiesce.storage.format import names
from quiesce.storage.format.jsontext import line
from quiesce.storage.parts.log import SMALL_BYTES, RecordBatch, SegmentedRecords, SegmentWriter
from quiesce.storage.parts.part import PartFolder

log = logger("quiesce.gym.writing")

SLICE_S = 0.005  # how long lines are serialized before the event loop gets a turn
PIECES = 16  # work items between two reads of the clock, unless they are long
LONG_BYTES = 1 << 16  # a line above this size counts as a long work item
BATCH_BYTES = 1 << 22  # one batch of lines is written while the next is serialized
MAX_LINE_BYTES = 1 << 30  # a restore holds several copies of a line in memory
_OUTDATED = object()  # the version of a restored line that cannot be reused
Syncing = asyncio.Task[tuple[FileEntry, ...]]


class Writer:
    """Writes one server's state into the folder `place` of each snapshot.

    Records of up to `small_bytes` in total are written again each time, as in `SegmentedRecords`.
    """

    def __init__(
        self, root: Path, place: str, part: Part[Any], small_bytes: int = SMALL_BYTES
    ) -> None:
        self._root, self._place, self._part = root, place, part
        self._small_bytes = small_bytes
        self.creates_drafts = False  # In a shared root, only the trainer creates them (F5.4).
        self._last_draft: str | None = None
        self._sender: DeltaSender | None = None  # tracks what the trainer already knows
        self._logs: dict[str, SegmentedRecords] = {}
        self._dirty: dict[str, Changes] = {}  # by file, the keys that changed since it was written
        # restored lines that no log has adopted yet
        self._restored: dict[str, RestoredRecords] = {}
        self._warned = frozenset[str]()  # rollouts that were logged as left out, and still are
        self._lock = asyncio.Lock()
        self._stop_precopy = threading.Event()

    def continue_from(self, files: Mapping[str, SavedLines], activated: Mapping[str, Any]) -> None:
        """Let the next snapshot reuse unchanged records of the one that was restored (F8.7).

        `files` says where each file's records are, and `activated` is the restored state by
        rollout.
        """
        self._restored = {}
        if self._lock.locked():  # A write from before the restore still uses the part's lines.
            return
        for name, lines in files.items():
            if lines.size_bytes > self._small_bytes:
                versions = self._part.share(name, activated)
                records = {
                    key: (versions.get(key, _OUTDATED), location)
                    for key, location in lines.locations.items()
                }
                self._restored[name] = RestoredRecords(lines.folder, name, records)

    async def precopy(self, message: wire.Precopy) -> wire.Report:
        """Write changed records while the server still runs, so that a save's pause is shorter.

        If the save's final write begins meanwhile, this method raises `Refused` and leaves the rest
        to that write. Cancelling the caller does not stop the work, because writes must not
        overlap.
        """
        task = asyncio.create_task(self._precopy(message))
        task.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(task)

    async def _precopy(self, message: wire.Precopy) -> wire.Report:
        """Write the changed records of idle rollouts before a pause, and return the report."""
        async with self._lock:
            self._stop_precopy = stop = threading.Event()
            with gc_control.collections_deferred():
                slicer = _TimeSlicer(stop)
                for _ in self._part.before_ahead(message):
                    if slicer.is_due():
                        await slicer.yield_to_loop()
                export = self._part.ahead(message)
                export, _ = await self._write_segments(export, slicer, compact=True)
                await run_disk_io(self._forget_small, self._root)
                return self._delta_report(export, message)

    async def commit(
        self, message: wire.Commit, export: PartExport, stop: threading.Event
    ) -> wire.Report:
        """Write the state in `export` to the snapshot, fsync it, and report the files.

        If `stop` is set because the pause has ended, this leaves the files unfinished and raises
        `Refused`.
        """
        reports = list[wire.Report]()
        files = await self._commit(message, export, reports.append, stop, stop)
        return evolve(reports[0], files=files)

    async def capture(
        self, message: wire.Commit, export: PartExport, stop: threading.Event
    ) -> tuple[wire.Report, Syncing]:
        """Serialize the state in `export`; return a report and the task that writes the files.

        The server may resume while that task runs. Setting `stop` aborts only the serializing.
        """
        serialized: asyncio.Future[wire.Report] = asyncio.get_running_loop().create_future()
        committing = self._commit(message, export, serialized.set_result, stop, threading.Event())
        syncing = asyncio.create_task(committing)
        syncing.add_done_callback(lambda task: task.cancelled() or task.exception())
        either: list[asyncio.Future[Any]] = [serialized, syncing]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if not serialized.done():
            await syncing  # raises
        return serialized.result(), syncing

    async def _commit(
        self,
        message: wire.Commit,
        export: PartExport,
        on_report: Callable[[wire.Report], object],
        stop_serializing: threading.Event,
        stop_writing: threading.Event,
    ) -> tuple[FileEntry, ...]:
        """Write the server's snapshot files, and return their manifest entries.

        `on_report` is called as soon as the state is serialized, before it is on disk. Setting
        `stop_serializing` or `stop_writing` aborts the stage that it names.
        """

        def report(saved: PartExport) -> None:
            on_report(self._delta_report(saved, message))

        self._stop_precopy.set()
        async with self._lock:
            if export.without is not None:
                export = export.without(())  # the precopy may have left more out meanwhile
            try:
                export, small_files = await self._write_segments(
                    export, _TimeSlicer(stop_serializing), report
                )
                return await run_disk_io(
                    self._write, self._root, message.folder, export, small_files, stop_writing
                )
            except OSError:
                await run_disk_io(self._forget, self._root)
                raise

    def _delta_report(self, export: PartExport, message: wire.Precopy) -> wire.Report:
        """Return the export's report, with only the list entries that the trainer does not have."""
        if self._sender is None:
            self._sender = DeltaSender(export.lists)
        if self._warned:
            self._warned &= {restart.rollout_id for restart in export.report.restarts}
        return with_lists(export.report, *self._sender.changes_since(message.known))

    # -- on the event loop ---------------------------------------------------------------------

    async def _write_segments(
        self,
        export: PartExport,
        slicer: _TimeSlicer,
        on_serialized: Callable[[PartExport], None] = lambda _: None,
        *,
        compact: bool = False,
    ) -> tuple[PartExport, dict[str, RecordBatch]]:
        """Write changed records to new files (segments), skipping unserializable rollouts.

        Args:
            on_serialized: Called when all lines are serialized, before they are fsynced.
            compact: True for the early write before the pause, which also compacts old segments.

        Returns:
            `export` without the skipped rollouts, and the lines of each file that is small enough
            to write whole. A plain file takes one fsync less than a segment.
        """
        while True:
            failed = dict[str, str]()
            small_files = await self._try_write_segments(
                export, slicer, failed, on_serialized, compact=compact
            )
            if not failed:
                return export, small_files
            export = self._without(export, failed)

    def _without(self, export: PartExport, failed: Mapping[str, str]) -> PartExport:
        """Return the export without the rollouts in `failed`, which maps each to why it failed."""
        if export.without is None:
            raise Refused(wire.BAD_STATE, "; ".join(failed.values()))
        for name in failed.keys() - self._warned:
            log.warning(
                "%s: %s is not saved, and starts over after a restore: %s",
                self._place,
                name,
                failed[name],
            )
        self._warned |= failed.keys()
        return evolve(export.without(failed), is_idle=export.is_idle)

    async def _try_write_segments(
        self,
        export: PartExport,
        slicer: _TimeSlicer,
        failed: dict[str, str],
        on_serialized: Callable[[PartExport], None],
        *,
        compact: bool,
    ) -> dict[str, RecordBatch]:
        """Try once to write the segments, adding rollouts that fail to serialize to `failed`."""
        small_files, segments = dict[str, RecordBatch](), _Segments(self._root)
        try:
            for name, keyed in export.records.items():
                if isinstance(keyed, KeyedRecords):
                    log, records = (
                        await self._record_log(name, keyed),
                        _Serializer(keyed, export.is_idle, failed),
                    )
                    lines = await self._add_changed(segments, log, records, slicer, compact=compact)
                    if lines is not None:
                        small_files[name] = lines
            if not failed:
                on_serialized(export)
            await segments.end()
        except BaseException:
            await segments.drop()
            raise
        return small_files

    async def _record_log(self, name: str, keyed: KeyedRecords) -> SegmentedRecords:
        """Return the incremental writer of the snapshot file `name`, creating it on first use.

        After a restore, it continues from the restored file's records.
        """
        if name not in self._logs:
            self._logs[name] = SegmentedRecords(name, self._small_bytes)
            self._dirty[name] = keyed.versions.changes()
        if (restored := self._restored.pop(name, None)) is not None:
            self._dirty[name].update(dict.fromkeys([*restored.records, *keyed.versions.entries]))
            self._logs[name] = await run_disk_io(self._restored_log, self._root, restored)
        return self._logs[name]

    async def _add_changed(
        self,
        new: _Segments,
        log: SegmentedRecords,
        records: _Serializer,
        slicer: _TimeSlicer,
        *,
        compact: bool,
    ) -> RecordBatch | None:
        """Serialize one snapshot file's changed records, and start writing them to `new`.

        If the whole file is small, return its records instead, and otherwise None. During the pause
        nothing changes, so the records describe one instant even though this yields to the event
        loop. During a precopy, busy rollouts are skipped.
        """
        stale = log.stale(records.keyed.versions.entries, self._dirty[log.name], compact=compact)
        is_complete, lines = not log.size_bytes, RecordBatch()
        for key in stale:
            if slicer.is_due():
                await slicer.yield_to_loop()
            if records.can_serialize(key):
                if (serialized := records.line(key)) is not None:
                    lines.add(key, *serialized)
                    slicer.long = len(serialized[1]) > LONG_BYTES
            elif not compact:
                raise Refused(
                    wire.BUSY,
                    f"Cannot write {log.name}.jsonl, because the record of {key} is still "
                    "changing. This save fails.",
                )
            if lines.size_bytes >= BATCH_BYTES:
                lines, is_complete = await new.add(log, lines), False
        if is_complete and lines.size_bytes <= self._small_bytes:
            return lines
        if lines.keys:
            await new.add(log, lines)
        return None

    # -- in a thread ---------------------------------------------------------------------------

    def _restored_log(self, _: Path, restored: RestoredRecords) -> SegmentedRecords:
        """Reset a snapshot file's incremental writer, and return a replacement for it.

        The replacement treats the records in `restored` as already written.
        """
        self._logs[restored.name].forget()
        log = SegmentedRecords(restored.name, self._small_bytes)
        log.continue_from(restored)
        return log

    def _write(
        self,
        root: Path,
        folder: str,
        export: PartExport,
        small_files: dict[str, RecordBatch],
        stop: threading.Event,
    ) -> tuple[FileEntry, ...]:
        """Write the server's files into a snapshot folder, and return their entries."""
        target = PartFolder(root, folder, self._place)
        if self.creates_drafts:
            self._create_draft(root, folder)
        if target.sealed:
            raise Refused(wire.CONFLICT, f"{folder}: {names.SEALED}")
        with target as part:
            for name, rows in export.records.items():
                _raise_if_stopped(stop)
                if name in small_files:
                    part.create(f"{name}.jsonl").write(small_files[name].data)
                elif isinstance(rows, KeyedRecords):
                    self._logs[name].link_into(part)
                else:
                    write = part.create(f"{name}.jsonl").write
                    for row in rows:
                        _raise_if_stopped(stop)
                        write(_line(row, name))
        self._forget_small(root)
        return part.files

    def _create_draft(self, root: Path, folder: str) -> None:
        """Create the folder for a new save, on a server that shares no disk with the trainer.

        This server's local copy of the previous save is deleted first.
        """
        previous, self._last_draft = self._last_draft, folder
        if previous is not None:  # Aborted saves would otherwise fill the disk.
            with contextlib.suppress(OSError):
                remove_tree(root / previous / self._place)
        durable.close(durable.open_below(root, (folder,), make_from=0))

    def _forget_small(self, _: Path) -> None:
        """Stop tracking the saved records of small files, which each save rewrites in full."""
        for log in self._logs.values():
            log.forget_if_small()

    def _forget(self, _: Path) -> None:
        """Forget what was written, as the disk's contents are unknown after an I/O error (F1.4)."""
        for log in self._logs.values():
            log.forget()


class _Segments:
    """New files of changed records, which a thread writes while the event loop serializes more.

    They take effect once `end` has returned. After an error, none of them does.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._writings: dict[SegmentedRecords, SegmentWriter] = {}
        self._last: asyncio.Task[None] | None = None
        self._before = RecordBatch()

    async def add(self, log: SegmentedRecords, lines: RecordBatch) -> RecordBatch:
        """Start to write these lines, once the previous batch is written. Raises OSError.

        Returns an empty buffer for the next batch.
        """
        await self._start_in_background(self._add, log, lines)
        before, self._before = self._before, lines
        before.clear()
        return before

    async def end(self) -> None:
        """Finish and fsync all segments."""
        await self._start_in_background(self._end)
        await self._wait_for_write()

    async def _start_in_background(self, work: Callable[..., None], *arguments: Any) -> None:
        """Wait for the previous write, and then start `work` in the background."""
        await self._wait_for_write()
        self._last = asyncio.create_task(run_disk_io(work, self._root, *arguments))

    async def _wait_for_write(self) -> None:
        """Wait for the write in progress, if any, and raise its error."""
        last, self._last = self._last, None
        if last is not None:
            await last

    async def drop(self) -> None:
        """Discard all segments after an error."""
        if self._last is not None:
            await asyncio.wait([self._last])
            self._last.exception()  # ignored, because another error is being raised
        if self._writings:
            await run_disk_io(self._drop, self._root)

    # -- in a thread ---------------------------------------------------------------------------

    def _add(self, root: Path, log: SegmentedRecords, lines: RecordBatch) -> None:
        """Write the lines to this log's new segment file, creating it on first use."""
        if log not in self._writings:
            self._writings[log] = log.writing(_new_file(root))
        self._writings[log].add_all(lines)

    def _end(self, _: Path) -> None:
        """Finish and fsync all segment files, in parallel."""
        run_parallel([writing.end for writing in self._writings.values()])

    def _drop(self, _: Path) -> None:
        """Discard all unfinished segment files."""
        for writing in self._writings.values():
            writing.drop()


def _new_file(root: Path) -> int:
    """Create an unnamed file in the root, and return its descriptor."""
    directory_fd = durable.open_below(root, ())
    try:
        return durable.unnamed_file(directory_fd, root)
    finally:
        durable.close(directory_fd)


@frozen
class _Serializer:
    """Serializes keyed records, and notes in `failed` which rollouts failed and why."""

    keyed: KeyedRecords
    is_idle: IsIdle
    failed: dict[str, str]

    def can_serialize(self, key: str) -> bool:
        """Return whether the record still exists and its rollout is idle.

        A pause that began during the precopy may have removed the record.
        """
        return key in self.keyed.versions.entries and self.is_idle(rollout_of(key))

    def line(self, key: str) -> tuple[Any, bytes] | None:
        """Return a record's version and bytes, or None after noting why it cannot be saved."""
        try:
            version, data = self.keyed.line(key)
        except Refused as refusal:
            self.failed[rollout_of(key)] = refusal.detail
        except Exception as error:  # noqa: BLE001  the record may hold values from user code
            self.failed[rollout_of(key)] = f"{type(error).__name__}: {error}"
        else:
            if len(data) <= MAX_LINE_BYTES:
                return version, data
            why = f"its record has {len(data)} bytes, and the limit is {MAX_LINE_BYTES}"
            self.failed[rollout_of(key)] = why
        return None


class _TimeSlicer:
    """Splits long work into time slices. Call `yield_to_loop` whenever `is_due` is true."""

    def __init__(self, stop: threading.Event) -> None:
        self._stop, self._end_s = stop, 0.0
        self._now_s = asyncio.get_running_loop().time
        self._pieces = 0
        self.long = False  # whether the last work item was long

    def is_due(self) -> bool:
        """Count one work item, and return whether the time slice is used up.

        The clock is not read every time, because that takes as long as a short item.
        """
        self._pieces += 1
        return (self.long or self._pieces % PIECES == 1) and self._now_s() >= self._end_s

    async def yield_to_loop(self) -> None:
        """Yield to the event loop, and start a new slice. Raises `Refused` if told to stop."""
        await asyncio.sleep(0)
        _raise_if_stopped(self._stop)
        self._end_s = self._now_s() + SLICE_S


def _line(record: Any, name: str) -> bytes:
    """Serialize a record as one JSON line. A record that is already bytes is returned as is.

    Raises `Refused`, naming the snapshot file `name`, if the record cannot be serialized.
    """
    try:
        return record if isinstance(record, bytes) else line(record, f"{name}.jsonl")
    except BadValue as error:
        raise Refused(wire.BAD_STATE, str(error)) from error


def _raise_if_stopped(stop: threading.Event) -> None:
    """Raise Refused if `stop` is set, which means that the write has to end."""
    if stop.is_set():
        raise Refused(wire.STALE_FENCE, "The pause ended before this server had written its files.")
