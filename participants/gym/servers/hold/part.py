"""A Gym server's part of a snapshot: packed JSONL files below the server's own root (F2, F5)."""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar

from attrs import asdict, field, frozen

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.outcome import Refused, SnapshotRejected
from quiesce.fsm.ports.store import Fence, Location
from quiesce.fsm.running import heap
from quiesce.participants.gym.protocol import placement, wire
from quiesce.participants.gym.protocol.tracked import TrackedDict, TrackedDicts
from quiesce.participants.gym.servers.hold.growing import key_of
from quiesce.participants.gym.servers.hold.last_seen import Still
from quiesce.storage.disk import durable
from quiesce.storage.folder.root import incarnation_name, read_identity
from quiesce.storage.parts.part import SavedFolder

T = TypeVar("T")
OTHER_ROOT = "is this server's snapshot root the trainer's, and is its volume mounted?"
_FIELDS = partial(asdict, recurse=False)
Read = Callable[[str], Iterator[Any]]  # the records of a file, by its name without .jsonl


@frozen
class Keyed:
    """Records by rollout, of which only those are written that changed since the last time.

    versions: of every record that belongs to the part; equal only as long as the record is. line:
    of one record, made at this instant, with its version; raises where none can be made of it.
    """

    versions: TrackedDict[Any]
    line: Callable[[str], tuple[Any, bytes]]

    def read(self) -> list[Any]:
        """Every record, as it will be read from the disk."""
        return [json.loads(line) for _, line in map(self.line, self.versions.entries)]


@frozen
class Export:
    """What a part hands out at commit (H4), by name of file. Records that are not `Keyed` may be
    lazy, but over data that no longer changes. Bytes are lines already, one or many. lists: of the
    report, in books that are the same ones each time. still: of an open server: does this rollout
    stand still at this instant? While it does not, no line is made of it. without: what the part
    hands out once these rollouts, of which no record can be made, are left out too. None: their
    state is everybody's."""

    records: Mapping[str, Iterable[Any] | Keyed]
    report: wire.Report
    lists: TrackedDicts = field(factory=dict)
    still: Still = lambda _: True
    without: Callable[[Collection[str]], Export] | None = None


@frozen
class SavedLines:
    """Where the lines of one file are in a snapshot, by key."""

    folder: SavedFolder
    locations: dict[str, Location] = field(factory=dict)

    @property
    def size_bytes(self) -> int:
        return sum(location.length for location in self.locations.values())


class Part(Protocol[T]):
    """What one kind of server keeps. All methods are synchronous and run under the gate."""

    kind: wire.Kind
    name: str
    _staged: dict[str, T]  # read of a saved part, and not active yet (R1), by rollout

    def begin(self) -> None:
        """The gate has just closed."""

    def freeze(self) -> None:
        """Nobody calls us any more on behalf of a turn: let nothing begin (H7)."""

    def blockers(self) -> list[str]:
        """Names of what still moves."""

    def waits_for(self, blocker: str) -> str:
        """One of `blockers`, for people: who keeps it moving, and for how long."""
        return blocker

    def give_up(self) -> None:
        """Leave out what still moves: it starts over if this snapshot is restored."""

    def export(self, commit: wire.Commit) -> Export:
        """Everything, at one instant (H4). Raises `Refused`."""

    def before_ahead(self, message: wire.Precopy) -> Iterator[None]:
        """Most of the work of `ahead`, in small pieces: between them others get their turn."""

    def ahead(self, message: wire.Precopy) -> Export:
        """What can be copied while the server is open (H11). What moves just now may be missing."""

    def check(self, read: Read) -> tuple[dict[str, T], wire.Report]:
        """A saved part as `stage` takes it. Touches nothing: it runs in a thread. Reads every
        file to its end (only then its digest is known), and raises ValueError for what is wrong."""

    def stage(self, checked: tuple[dict[str, T], wire.Report]) -> wire.Report:
        self._staged, report = checked
        return report

    def activate(self, incarnation: int) -> None:
        """Close every run of an older incarnation; replace what is here with what is staged."""

    def share(self, file: str, restored: Mapping[str, T]) -> Mapping[str, Any]:  # noqa: ARG002
        """Continue from the saved lines of what was just activated (F8.7).

        Returns:
            By key, the version that stands for each line of this file that can be kept.
        """
        return {}

    def drop(self) -> None:
        self._staged = {}

    def discard(self, rollouts: tuple[str, ...]) -> None:
        for rollout_id in rollouts:
            self._staged.pop(rollout_id, None)

    def live_runs(self) -> int: ...


def own_line(value: Any) -> bytes:
    """As `jsontext.line`, for values that we made of attrs classes, text, whole numbers, bool and
    None: nobody has to look whether they come back."""
    import orjson  # here: `quiesce verify` reads parts where no server is installed

    try:
        return orjson.dumps(value, _FIELDS, orjson.OPT_APPEND_NEWLINE)
    except orjson.JSONEncodeError:  # half a surrogate pair, for which UTF-8 has no form
        text = json.dumps(value, default=_FIELDS, separators=(",", ":"), allow_nan=False)
        return text.encode() + b"\n"


async def on_disk(work: Callable[..., T], root: Path, *arguments: Any) -> T:
    """`work(root, *arguments)` in a thread. An OSError names what is below the root: callers and
    logs see it (W29)."""
    try:
        return await to_daemon(work, root, *arguments)
    except OSError as error:
        path = _below(root, str(error.filename or root))
        why = error.strerror or type(error).__name__
        if isinstance(error, FileNotFoundError) and "/" not in path:
            why = f"{why}; {OTHER_ROOT}"
        raise OSError(error.errno, why, path) from None


def _below(root: Path, path: str) -> str:
    """As writers name a file it is below the root already."""
    relative = os.path.relpath(path, root) if os.path.isabs(path) else path
    return "(the snapshot root)" if relative == "." else relative


def check_root(root: Path, fence: Fence) -> None:
    """W41: raises Refused(io_error) or OSError unless a save of this trainer could write here."""
    lineage = root / "lineage" / incarnation_name(fence.incarnation)
    for path in (root / "root.json", lineage):  # The server may have looked before they were made.
        durable.refresh_lookup(path)
    try:
        if read_identity(root) != fence.root:
            problem = (
                f"belongs to another job ({wire.FOREIGN_ROOT}); restore(if_foreign='take_over') "
                "ends that job's rollouts, but does not change the root"
            )
        elif not lineage.exists():
            problem = "is an older copy of the trainer's"
        elif os.statvfs(root).f_flag & os.ST_RDONLY:
            problem = "is mounted read-only"
        else:
            return
    except (FileNotFoundError, NotADirectoryError):
        problem = "is not the trainer's" if root.exists() else "does not exist"
    except PermissionError as error:
        why = f'{error.strerror}; a server of another user needs FolderStore(access="group_write")'
        raise PermissionError(error.errno, why, error.filename) from None
    raise Refused(wire.IO_ERROR, f"its snapshot root {problem}")


def read_part(
    root: Path, stage: wire.Stage, kind: str, name: str, check: Callable[[Read], T]
) -> tuple[T, dict[str, SavedLines]]:
    """`check` of what the server `name` is to stage, and by file the lines that its next snapshot
    may share. Digests are verified while it is read. Runs in a thread.

    A start from nothing is an empty part. Raises Refused(invalid_checkpoint_state), naming the
    file and the reason; FileNotFoundError where the whole snapshot is not: the trainer has seen it.
    """
    if not stage.snapshot:
        return check(lambda _: iter(())), {}
    try:
        saved = [
            SavedFolder(root, stage.snapshot, place, stage.files)
            for place in _places(stage, kind, name)
        ]
    except ValueError as error:
        raise Refused(wire.BAD_REQUEST, str(error)) from None
    if not (root / stage.snapshot).is_dir():
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), stage.snapshot)
    ours, lines = _ours(stage, name), dict[str, SavedLines]()

    def read(file: str) -> Iterator[Any]:
        for part in saved:
            lines[file] = found = SavedLines(part)
            for record, location in part.located(file):
                found.locations[key_of(record)] = location
                if ours is None or ours(record):
                    yield record

    try:
        with heap.building():
            # Other replicas' files are mostly of rollouts that this server does not get.
            return check(read), {} if stage.among else lines
    except (SnapshotRejected, ValueError) as error:
        raise Refused(wire.BAD_STATE, str(error)[:2000]) from error


def _places(stage: wire.Stage, kind: str, name: str) -> list[str]:
    """The folders to read: the server's own, or those of all replicas that saved (F5.3)."""
    if not stage.among:
        return [placement.place_of(kind, name)]
    saved = placement.parts_of(kind, placement.service_of(name), stage.files)
    return [placement.place_of(kind, server) for server in saved]


def _ours(stage: wire.Stage, name: str) -> Callable[[Any], bool] | None:
    """Is this record of a rollout that the server is to stage? None: every one is."""
    without = frozenset(stage.without)
    if not without and not stage.among:
        return None

    def ours(record: Any) -> bool:
        rollout_id = record.get("rollout_id") if isinstance(record, dict) else None
        if not isinstance(rollout_id, str):
            return True  # `check` says what is wrong with it
        if rollout_id in without:
            return False
        return not stage.among or placement.home(rollout_id, stage.among) == name

    return ours
