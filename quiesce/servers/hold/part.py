"""A Gym server's part of a snapshot: packed JSONL files below the server's own root (F2, F5).

`Part` is what a server implements to be saved, and `read_part` reads its files at a restore.
`ExportCache` caches what is saved of each rollout, so that a pause refreshes only those that
changed.
"""

from __future__ import annotations

import errno
import json
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Protocol

import msgspec
from attrs import asdict, field, frozen

from quiesce.fsm.ports.outcome import Refused, SnapshotRejected
from quiesce.fsm.ports.store import Fence, Location
from quiesce.fsm.running import gc_control
from quiesce.participants.gym.protocol import placement, wire
from quiesce.participants.gym.protocol.deltas import TrackedDict, TrackedDicts
from quiesce.participants.gym.protocol.recovery import SyncLog
from quiesce.participants.gym.saved.chunked_records import Read, key_of
from quiesce.storage.disk import durable
from quiesce.storage.folder.root import incarnation_name, read_identity
from quiesce.storage.parts.part import SavedFolder
from quiesce.util.daemons import to_daemon

OTHER_ROOT = "check that this server has the job's snapshot folder, and that its volume is mounted"
AUDITED = 64  # the rollouts that each save checks for changes that were never marked
_FIELDS = partial(asdict, recurse=False)

IsIdle = Callable[[str], bool]  # returns whether a rollout is idle at this instant


@frozen
class KeyedRecords:
    """Per-rollout records, of which a save writes only those that have changed.

    Attributes:
        versions: The version of every record in the part. It changes whenever the record does.
        line: Serializes one record now, and returns its version and bytes. It raises if it cannot.
        may_drift: Whether user code might change a record but not its version. While the records
            are small, every save then serializes all of them, and writes those that differ.
    """

    versions: TrackedDict[Any]
    line: Callable[[str], tuple[Any, bytes]]
    may_drift: bool = False

    def read(self) -> list[Any]:
        """Return every record as it would be read back from disk."""
        return [json.loads(line) for _, line in map(self.line, self.versions.entries)]


@frozen
class PartExport:
    """The state that a server hands over to be written to a snapshot (H4).

    Attributes:
        records: The records of each file, by its name. Those that are not `KeyedRecords` may be
            lazy, but their data must no longer change. A bytes item is one or more finished lines.
        lists: The report's lists. These must be the same `TrackedDict` objects in every export.
        is_idle: For a precopy, returns whether a rollout is idle now. Busy ones are not serialized.
        without: Returns the export without some rollouts that cannot be serialized. It is None if
            rollouts share their state, so that none can be left out.
    """

    records: Mapping[str, Iterable[Any] | KeyedRecords]
    report: wire.Report
    lists: TrackedDicts = field(factory=dict)
    is_idle: IsIdle = lambda _: True
    without: Callable[[Collection[str]], PartExport] | None = None


@frozen
class SavedLines:
    """Where the lines of one file are in a snapshot, by key."""

    folder: SavedFolder
    locations: dict[str, Location] = field(factory=dict)

    @property
    def size_bytes(self) -> int:
        return sum(location.length for location in self.locations.values())


class Part[T](Protocol):
    """The synchronous hooks by which `ServerGate` pauses, saves and restores a server's state."""

    kind: wire.Kind
    name: str
    _staged: dict[str, T]  # by rollout, the state that was restored but is not active yet (R1)

    def begin(self) -> None:
        """Prepare for a pause. This is called right after the server stops accepting new work."""

    def freeze(self) -> None:
        """Stop admitting calls, even from rollouts that were allowed to finish their turn (H7).

        The gate calls this hook just before it waits for this server's calls in flight to end.
        """

    def blockers(self) -> list[str]:
        """Return the names of the work that is still in flight."""

    def waits_for(self, blocker: str) -> str:
        """Describe one of the `blockers` for users: what it is waiting for, and for how long."""
        return blocker

    def give_up(self) -> None:
        """Leave out the busy rollouts, which start over if this snapshot is restored."""

    def export(self, commit: wire.Commit) -> PartExport:
        """Return all state as of this instant (H4).

        Raises:
            Refused: The state cannot be saved.
        """

    async def sync_log(self, _: SyncLog, /) -> wire.Report:
        """In a job, return once its log has this server's state, with the counts of the forecast.

        Raises:
            Refused: The state cannot be saved.
        """
        return wire.Report("")

    def before_ahead(self, message: wire.Control) -> Iterator[None]:
        """Collect the state that a save writes early, while the server is still running.

        The `ahead` hook then returns that state. Yield often, so that other tasks can run.
        """

    def ahead(self, message: wire.Control) -> PartExport:
        """Return the state to write before the pause. Busy rollouts may be missing (H11)."""

    def check(self, read: Read) -> tuple[dict[str, T], wire.Report]:
        """Parse and validate this server's snapshot files; return state by rollout and a report.

        `read(name)` yields the records of one file. This runs in a thread, so it must not change
        the server. It must read every file to its end, because only then is the digest verified.

        Raises:
            ValueError: The files are invalid.
        """

    def stage(self, checked: tuple[dict[str, T], wire.Report]) -> wire.Report:
        """Keep the state loaded from a snapshot for `activate`, without using it yet.

        `checked` is the (state, report) pair from the `check` hook. The report is returned.
        """
        self._staged, report = checked
        return report

    def activate(self, incarnation: int) -> None:
        """End the runs of earlier trainers, and replace the live state with the restored one.

        `incarnation` is the new trainer's start number, which rises with each start or restore.
        """

    def share(self, file: str, restored: Mapping[str, T]) -> Mapping[str, Any]:  # noqa: ARG002
        """Let the next snapshot reuse the unchanged records of a file that was restored.

        `file` is the name of the snapshot file, and `restored` is the loaded state by rollout id.

        Returns:
            For each reusable record's key, a version that changes when the record does.
        """
        return {}

    def drop(self) -> None:
        """Discard all state that was read for a restore but not activated."""
        self._staged.clear()

    def discard(self, rollouts: tuple[str, ...]) -> None:
        """Remove these rollouts from the state that was read for a restore."""
        for rollout_id in rollouts:
            self._staged.pop(rollout_id, None)

    def live_runs(self) -> int:
        """Return the number of rollouts that are active on this server."""


def trusted_json_line(value: Any) -> bytes:
    """Serialize a value like `jsontext.line`, but without checking that it survives a round trip.

    Use it only for our own values, which consist of attrs classes, strings, integers, bools and
    None.
    """
    try:
        return msgspec.json.encode(value) + b"\n"
    except UnicodeEncodeError:  # a lone surrogate, which UTF-8 cannot represent
        text = json.dumps(value, default=_FIELDS, separators=(",", ":"), allow_nan=False)
        return text.encode() + b"\n"


async def run_disk_io[T](work: Callable[..., T], root: Path, *arguments: Any) -> T:
    """Run `work(root, *arguments)` in a thread.

    The path in an OSError is made relative to the root, because callers and logs see it (W29).
    """
    try:
        return await to_daemon(work, root, *arguments)
    except OSError as error:
        path = _below(root, str(error.filename or root))
        why = error.strerror or type(error).__name__
        if isinstance(error, FileNotFoundError) and "/" not in path:
            why = f"{why}; {OTHER_ROOT}"
        raise OSError(error.errno, why, path) from None


def _below(root: Path, path: str) -> str:
    """Return `path` relative to `root`, for error messages. A relative path is kept."""
    relative = os.path.relpath(path, root) if os.path.isabs(path) else path
    return "(the snapshot folder)" if relative == "." else relative


def check_root(root: Path, fence: Fence) -> None:
    """Raise unless `root` is the trainer's snapshot folder, and is writable (W41).

    `fence` identifies the trainer's job. The error is Refused(io_error) or an OSError.
    """
    lineage = root / "lineage" / incarnation_name(fence.incarnation)
    # The file system may have cached a failed lookup from before these were created.
    for path in (root / "root.json", lineage):
        durable.refresh_lookup(path)
    try:
        if read_identity(root) != fence.root:
            problem = (
                f"belongs to another job ({wire.FOREIGN_ROOT}); restore(if_foreign='take_over') "
                "ends that job's rollouts, but does not change the root"
            )
        elif not lineage.exists():
            problem = "is an older copy of the job's"
        elif os.statvfs(root).f_flag & os.ST_RDONLY:
            problem = "is mounted read-only"
        else:
            return
    except (FileNotFoundError, NotADirectoryError):
        problem = "is not the job's" if root.exists() else "does not exist"
    except PermissionError as error:
        why = f'{error.strerror}; a server of another user needs FolderStore(access="group_write")'
        raise PermissionError(error.errno, why, error.filename) from None
    raise Refused(wire.IO_ERROR, f"its snapshot folder {problem}")


def read_part[T](
    root: Path, stage: wire.Stage, kind: str, name: str, check: Callable[[Read], T]
) -> tuple[T, dict[str, SavedLines]]:
    """Read the snapshot records that the server `name` must restore, and pass them to `check`.

    `stage` is the restore request, which names the snapshot under `root`. If it names none, `check`
    gets no records. This function runs in a thread, and verifies digests while it reads.

    Returns:
        The result of `check`, and by file the lines that the next snapshot may reuse.

    Raises:
        Refused: A file is invalid. The code is `invalid_checkpoint_state`, and the message names
            the file and the reason.
        FileNotFoundError: The whole snapshot is missing here, although the trainer has seen it.
    """
    if not stage.snapshot:
        return check(lambda _: iter(())), {}
    try:
        saved = [
            SavedFolder(root, stage.snapshot, place, stage.files)
            for place in _folders(stage, kind, name)
        ]
    except ValueError as error:
        raise Refused(wire.BAD_REQUEST, str(error)) from None
    if not (root / stage.snapshot).is_dir():
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), stage.snapshot)
    ours, lines = _record_filter(stage, name), dict[str, SavedLines]()

    def read(file: str) -> Iterator[Any]:
        """Yield this server's records from one file, and note where each line is."""
        for part in saved:
            lines[file] = found = SavedLines(part)
            for record, location in part.located(file):
                found.locations[key_of(record)] = location
                if ours is None or ours(record):
                    yield record

    try:
        with gc_control.bulk_allocation():
            # Do not reuse other replicas' files, which mostly hold rollouts that this server does
            # not get.
            return check(read), {} if stage.among else lines
    except (SnapshotRejected, ValueError) as error:
        raise Refused(wire.BAD_STATE, str(error)[:2000]) from error


def _folders(stage: wire.Stage, kind: str, name: str) -> list[str]:
    """Return the folders to read: the server's own, or those of all replicas that saved (F5.3)."""
    if not stage.among:
        return [placement.part_folder(kind, name)]
    saved = placement.parts_of(kind, placement.service_of(name), stage.files)
    return [placement.part_folder(kind, server) for server in saved]


def _record_filter(stage: wire.Stage, name: str) -> Callable[[Any], bool] | None:
    """Return a predicate for the snapshot records that the server `name` restores.

    It rejects excluded rollouts and those of other replicas. None means that all are restored.
    """
    without = frozenset(stage.without)
    if not without and not stage.among:
        return None

    def ours(record: Any) -> bool:
        """Return whether this server restores the record's rollout."""
        rollout_id = record.get("rollout_id") if isinstance(record, dict) else None
        if not isinstance(rollout_id, str):
            return True  # `check` reports the malformed record
        if rollout_id in without:
            return False
        return not stage.among or placement.home(rollout_id, stage.among) == name

    return ours


class ExportCache(ABC):
    """The base class for a server's cached view of the state that it saves.

    Args:
        sources: The dicts in which the server keeps its rollouts.
    """

    def __init__(self, *sources: TrackedDict[Any]) -> None:
        self._sources = sources
        self._dirty = [source.changes() for source in sources]
        self._unaudited: list[str] = []
        self._restarts: dict[str, wire.Restart] = {}
        self._unserializable: set[str] = set()  # rollouts whose current state cannot be serialized

    def refresh(self, name: str) -> None:
        """Refresh the cached state of rollout `name`, unless serializing it has failed before."""
        if name not in self._unserializable:
            self._refresh(name)

    @abstractmethod
    def _refresh(self, name: str) -> None:
        """Update what is cached for this rollout from the server's live state."""

    @abstractmethod
    def _forget(self, name: str) -> None:
        """Remove the rollout from what is saved."""

    @abstractmethod
    def export(self) -> PartExport:
        """Return the cached state. The report's `restarts` names the rollouts that are left out."""

    def without(self, rollouts: Collection[str]) -> PartExport:
        """Leave out rollouts that cannot be serialized, and return the new export.

        They are tried again when they change, and before the next pause.
        """
        self._unserializable.update(rollouts)
        for name in rollouts:
            self._forget(name)
            self._restarts[name] = wire.Restart(name, wire.BAD_STATE)
        return self.export()

    def refresh_changed(self, is_idle: IsIdle = lambda _: True) -> None:
        """Refresh the rollouts that are marked as changed, except those that are busy right now."""
        for dirty in self._dirty:
            for name in list(dirty):
                if self._is_gone(name) or is_idle(name):
                    self._force_refresh(name)

    def refresh_all(self, is_idle: IsIdle = lambda _: True) -> Iterator[None]:
        """Refresh all idle rollouts that may have changed, yielding after each one.

        The others take turns, which also finds changes that were never marked.
        """
        if not self._unaudited:
            self._unaudited = [*dict.fromkeys(chain(*[each.entries for each in self._sources]))]
        names = dict.fromkeys(chain(self._unaudited[:AUDITED], self._unserializable, *self._dirty))
        del self._unaudited[:AUDITED]
        for name in names:
            if not self._is_gone(name) and is_idle(name):
                self._force_refresh(name)
            yield

    def _force_refresh(self, name: str) -> None:
        """Refresh a rollout even if it failed to serialize, and clear its changed mark."""
        self._unserializable.discard(name)
        self.refresh(name)
        for dirty in self._dirty:
            dirty.pop(name, None)

    def _is_gone(self, name: str) -> bool:
        """Return whether the server no longer has this rollout."""
        for source in self._sources:  # noqa: SIM110  a generator is too slow on this hot path
            if name in source.entries:
                return False
        return True
