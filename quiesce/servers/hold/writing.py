"""Writes a Gym server's part: as much as possible before the pause, and the rest in it (H4).

Per-rollout records are stored in a `RecordLog`, which carries over those that have not
changed since the last snapshot. A rollout that cannot be serialized is left out, and the others are
still saved.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from attrs import evolve, frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.store import FileEntry, RestoredRecords
from quiesce.fsm.running import gc_control
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.deltas import Changes, DeltaSender, with_lists
from quiesce.participants.gym.saved.chunked_records import rollout_of
from quiesce.servers.hold.part import (
    IsIdle,
    KeyedRecords,
    Part,
    PartExport,
    SavedLines,
    run_disk_io,
)
from quiesce.storage.format import names
from quiesce.storage.parts.log import SMALL_BYTES, RecordBatch, RecordLog, SegmentedRecords
from quiesce.storage.parts.part import PartFolder
from quiesce.util.daemons import DAEMONS, to_daemon
from quiesce.util.errors import BadValue
from quiesce.util.jsontext import line
from quiesce.util.logs import logger
from quiesce.util.shielding import shield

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

    A collection of up to `SMALL_BYTES` is written again each time, as one plain file.
    """

    def __init__(self, root: Path, place: str, part: Part[Any]) -> None:
        self._root = root
        self._place = place
        self._part = part
        self._small_bytes = SMALL_BYTES
        self._sender: DeltaSender | None = None  # tracks what the trainer already knows
        self._log = RecordLog(root)
        self._is_log_outdated = False
        self._has_compacted = False  # since the last commit
        self._dirty: dict[str, Changes] = {}  # by file, the keys that changed since it was written
        # restored lines that no log has adopted yet
        self._restored: dict[str, RestoredRecords] = {}
        self._warned = frozenset[str]()  # rollouts that were logged as left out, and still are
        self._lock = asyncio.Lock()
        self._stop_precopy = threading.Event()

    def continue_from(self, files: Mapping[str, SavedLines], activated: Mapping[str, Any]) -> None:
        """Let the next snapshot reuse unchanged records of the one that was restored.

        `files` says where each file's records are, and `activated` is the restored state by
        rollout.
        """
        self._restored = {}
        self._is_log_outdated = True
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
        return await shield(task)

    async def _precopy(self, message: wire.Precopy) -> wire.Report:
        """Write the changed records of idle rollouts before a pause, and return the report."""
        async with self._using_log():
            self._stop_precopy = stop = threading.Event()
            with gc_control.collections_deferred():
                slicer = _TimeSlicer(stop)
                for _ in self._part.before_ahead(message):
                    if slicer.is_due():
                        await slicer.yield_to_loop()
                export = self._part.ahead(message)
                export, rest = await self._serialize(export, slicer, is_ahead=True)
                if rest:
                    await run_disk_io(_append_ahead, self._root, self._log, rest)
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
        self._stop_precopy.set()
        async with self._using_log():
            if export.without is not None:
                export = export.without(())  # the precopy may have left more out meanwhile
            slicer = _TimeSlicer(stop_serializing)
            export, rest = await self._serialize(export, slicer, is_ahead=False)
            on_report(self._delta_report(export, message))
            write = partial(self._write, log=self._log, rest=rest)
            return await run_disk_io(write, self._root, message.folder, export, stop_writing)

    @contextlib.asynccontextmanager
    async def _using_log(self) -> AsyncIterator[None]:
        """Use the log exclusively. After a restore or an error, a new one begins (F1.4)."""
        async with self._lock:
            if self._is_log_outdated:
                self._is_log_outdated = False
                self._begin_new_log()
            try:
                yield
            except Refused:
                raise
            except BaseException:
                self._begin_new_log()
                raise

    def _begin_new_log(self) -> None:
        old, self._log = self._log, RecordLog(self._root)
        # Close the files in a thread, because a hung disk must not block the event loop.
        if old.has_files:
            asyncio.get_running_loop().run_in_executor(DAEMONS, old.close)

    def _delta_report(self, export: PartExport, message: wire.Precopy) -> wire.Report:
        """Return the export's report, with only the list entries that the trainer does not have."""
        if self._sender is None:
            self._sender = DeltaSender(export.lists)
        if self._warned:
            self._warned &= {restart.rollout_id for restart in export.report.restarts}
        return with_lists(export.report, *self._sender.changes_since(message.known))

    # -- on the event loop ---------------------------------------------------------------------

    async def _serialize(
        self, export: PartExport, slicer: _TimeSlicer, *, is_ahead: bool
    ) -> tuple[PartExport, dict[str, RecordBatch]]:
        """Serialize the changed records, skipping rollouts for which that fails.

        Returns:
            `export` without those rollouts, and by collection the lines that the log still lacks.
        """
        self._log.plan(compact=is_ahead or not self._has_compacted)
        self._has_compacted = is_ahead
        while True:
            failed, rest = dict[str, str](), dict[str, RecordBatch]()
            for name, keyed in export.records.items():
                if isinstance(keyed, KeyedRecords):
                    records = _Serializer(keyed, export.is_idle, failed)
                    lines = await self._add_changed(name, records, slicer, is_ahead=is_ahead)
                    if lines is not None:
                        rest[name] = lines
            if not failed:
                return export, rest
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

    def _stored(self, name: str, keyed: KeyedRecords) -> SegmentedRecords:
        return self._log.collection(name, self._small_bytes, may_drift=keyed.may_drift)

    async def _stale_keys(self, name: str, keyed: KeyedRecords) -> list[str]:
        """Return the keys of a collection that neither the log nor the restored snapshot has."""
        records = self._stored(name, keyed)
        if name not in self._dirty:
            self._dirty[name] = keyed.versions.changes()
        if (restored := self._restored.pop(name, None)) is not None:
            self._dirty[name].update(dict.fromkeys([*restored.records, *keyed.versions.entries]))
            await to_daemon(self._log.continue_from, name, restored)
        return records.stale(keyed.versions.entries, self._dirty[name])

    async def _add_changed(
        self, name: str, records: _Serializer, slicer: _TimeSlicer, *, is_ahead: bool
    ) -> RecordBatch | None:
        """Serialize a collection's changed records, while a thread appends each full batch.

        Return the last batch, or None if nothing is stale. During the pause nothing changes, so the
        records describe one instant even though this yields to the event loop. During a precopy,
        busy rollouts are skipped.
        """
        keys = await self._stale_keys(name, records.keyed)
        stored = self._stored(name, records.keyed)
        stale = set(keys)
        if stored.needs_comparing and not is_ahead:
            keys = list(records.keyed.versions.entries)
        if not keys:
            return None
        lines, full = RecordBatch(), RecordBatch()
        appending: asyncio.Task[None] | None = None
        try:
            for key in keys:
                if slicer.is_due():
                    await slicer.yield_to_loop()
                if records.can_serialize(key):
                    if (serialized := records.line(key)) is not None:
                        version, data = serialized
                        if key in stale or not stored.is_stored(key, data):
                            lines.add(key, version, data)
                        slicer.long = len(data) > LONG_BYTES
                elif not is_ahead:
                    raise Refused(
                        wire.BUSY,
                        f"Cannot write {name}.jsonl, because the record of {key} is still "
                        "changing. This save fails.",
                    )
                if lines.size_bytes >= BATCH_BYTES:
                    if appending is not None:
                        await appending
                    lines, full = full, lines
                    lines.clear()
                    appending = asyncio.create_task(
                        run_disk_io(_append, self._root, self._log, {name: full})
                    )
        finally:
            if appending is not None:
                await appending
        return lines

    # -- in a thread ---------------------------------------------------------------------------

    def _write(
        self,
        root: Path,
        folder: str,
        export: PartExport,
        stop: threading.Event,
        *,
        log: RecordLog,
        rest: Mapping[str, RecordBatch],
    ) -> tuple[FileEntry, ...]:
        """Write the server's files into a snapshot folder, and return their entries."""
        target = PartFolder(root, folder, self._place)
        if target.sealed:
            raise Refused(wire.CONFLICT, f"{folder}: {names.SEALED}")
        with target as part:
            keyed = []
            for name, rows in export.records.items():
                _raise_if_stopped(stop)
                if isinstance(rows, KeyedRecords):
                    keyed.append(name)
                else:
                    write = part.create(f"{name}.jsonl").write
                    for row in rows:
                        _raise_if_stopped(stop)
                        write(_line(row, name))
            _append(root, log, rest)
            log.link_into(part, keyed)
        return part.files


def _append(_: Path, log: RecordLog, batches: Mapping[str, RecordBatch]) -> None:
    for name, batch in batches.items():
        log.append(name, batch)


def _append_ahead(root: Path, log: RecordLog, batches: Mapping[str, RecordBatch]) -> None:
    _append(root, log, batches)
    log.sync_ahead()
    log.forget_small()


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
