"""Keeps each run's journal on the shared disk, at most one turn behind.

The files are at `journals/<incarnation>/<rollout>.d/<run>.jsonl` below the root. Each run has its
own file, so a run that continues after it was declared lost cannot corrupt that of its successor.

Nothing is fsynced. A closed file survives a crash of its process, and on a shared file system also
a crash of its machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Iterable, Sequence
from contextvars import Context
from pathlib import Path
from weakref import WeakKeyDictionary

from attrs import define

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.wire import RunId
from quiesce.participants.gym.saved.agents import SavedRun, read_runs
from quiesce.servers.runs.rollout_states import ServerRun
from quiesce.servers.runs.saved import journal_line
from quiesce.storage.disk import durable, tree
from quiesce.storage.journal.journal import Record
from quiesce.util.daemons import to_daemon
from quiesce.util.error_log import ThrottledLog
from quiesce.util.logs import logger

log = logger("quiesce.gym.agent")

FOLDER = "journals"

WRITE_WAIT_S = 5.0  # a disk that hangs must not stop the rollouts


# -- blocking file operations ----------------------------------------------------------------------


def _append_lines(root: Path, rollout_id: str, run: RunId, lines: bytes, *, first: bool) -> None:
    """Append lines to a run's journal file, which is created if they are the `first`."""
    name, place = f"{run.attempt_index}.jsonl", _folder_parts(rollout_id, run.incarnation)
    if first and run.attempt_index:  # A run that takes over from a diverged one has its number.
        with contextlib.suppress(FileNotFoundError):
            durable.remove_below(root, (*place, name))
    with durable.closing(durable.open_below(root, place, make_from=0 if first else None)) as folder:
        opening = durable.create_file if first else durable.append_to
        with durable.closing(opening(name, folder)) as file:
            durable.write_all(file, lines, name)


def _read_previous_lines(root: Path, rollout_id: str, run: RunId, lineage: int) -> list[bytes]:
    """Return the complete lines in the journal file of the latest earlier run that has any.

    Runs before number `lineage`, in which the rollout last started from its prompt, are ignored.
    """
    with contextlib.suppress(FileNotFoundError):
        place = _folder_parts(rollout_id, run.incarnation)
        with durable.closing(durable.open_below(root, place)) as folder:
            for attempt_index in reversed(range(lineage, run.attempt_index)):
                with contextlib.suppress(FileNotFoundError):
                    content = b"".join(durable.read_chunks(f"{attempt_index}.jsonl", folder))
                    if lines := content.split(b"\n")[:-1]:
                        return lines
    return []


def _list_rollouts(root: Path, incarnation: int) -> list[str]:
    """Return the rollouts with journal files from trainer start number `incarnation` or earlier."""
    found = list[str]()
    with contextlib.suppress(OSError):  # Other replicas remove folders meanwhile.
        for name in durable.names_in(root / FOLDER):
            if name.isdecimal() and int(name) <= incarnation:
                found += (
                    folder.removesuffix(".d") for folder in durable.names_in(root / FOLDER / name)
                )
    return found


def _remove_rollouts(root: Path, rollouts: Iterable[tuple[str, int]]) -> None:
    """Remove the journal files of these (rollout id, trainer start number) pairs."""
    for rollout in rollouts:
        tree.remove_tree(root.joinpath(*_folder_parts(*rollout)))


def _remove_older(root: Path, incarnation: int) -> None:
    """Remove earlier trainers' journal files, ignoring errors since all replicas race here."""
    with contextlib.suppress(OSError):
        for name in durable.names_in(root / FOLDER):
            if name.isdecimal() and int(name) < incarnation:
                tree.remove_tree(root / FOLDER / name)


def _folder_parts(rollout_id: str, incarnation: int) -> tuple[str, ...]:
    """Return the path components of a rollout's journal folder, relative to the root."""
    return FOLDER, str(incarnation), f"{rollout_id}.d"


# -- the background writer -------------------------------------------------------------------------


@define
class _FileProgress:
    """The progress of one run's journal file.

    Attributes:
        record: The journal that its lines add up to.
        broken: Whether a write has failed, after which no more lines are written.
    """

    record: Record | None = None
    version: int = -1
    lines: int = 0
    broken: bool = False


class WriteAhead:
    """Writes journals in batches. One thread at a time writes everything that is queued."""

    def __init__(self, root: Path) -> None:
        self._root, self._error_log = root, ThrottledLog(log)
        self._written = WeakKeyDictionary[ServerRun, _FileProgress]()
        self._waiting: dict[ServerRun, list[bytes]] = {}
        self._to_remove: list[tuple[str, int]] = []
        self._incarnation = 0  # if not 0, the files of older incarnations have to be removed
        self._done: dict[ServerRun, asyncio.Event] = {}
        self._writing: asyncio.Task[None] | None = None

    def enqueue(self, run: ServerRun) -> None:
        """Queue what is new in the journal of a run that has just become idle."""
        written = self._written.setdefault(run, _FileProgress())
        if written.broken or written.version == run.journal.version:
            return
        record = run.record()
        part = record if written.record is None else record.since(written.record)
        if part is not None:
            self._waiting.setdefault(run, []).append(journal_line(run, part, written.lines))
            written.record, written.version = record, run.journal.version
            written.lines += 1
            self._start_flushing()

    async def wait_until_written(self, run: ServerRun) -> None:
        """Wait until the run's queued lines are written, for at most PATIENCE_S."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WRITE_WAIT_S):
                if run in self._waiting:
                    self._done.setdefault(run, asyncio.Event())
                if (done := self._done.get(run)) is not None:
                    await done.wait()

    async def read(self, request: wire.RunRequest) -> SavedRun | None:
        """Return the journal that the rollout's earlier run wrote, or None if none can be read."""
        try:
            return await to_daemon(self._read, request)
        except (OSError, ValueError) as error:
            log.warning(
                "Could not read the write-ahead journal of %s (%s). Recovering without it.",
                request.rollout_id,
                error,
            )
            return None

    def _read(self, request: wire.RunRequest) -> SavedRun | None:
        """Load the journal that the latest earlier run wrote, or return None. This blocks."""
        name = request.rollout_id
        lines = _read_previous_lines(self._root, name, request.run, request.lineage)
        return read_runs(lambda _: map(json.loads, lines)).get(name)

    async def rollouts(self, incarnation: int) -> list[str]:
        """Return the rollouts with files from trainer start number `incarnation` or earlier."""
        return await to_daemon(_list_rollouts, self._root, incarnation)

    def forget(self, rollouts: Sequence[tuple[str, int]]) -> None:
        """Remove the files of ended rollouts, given as (rollout id, trainer start number) pairs."""
        self._to_remove += rollouts
        self._start_flushing()

    def remove_older_than(self, incarnation: int) -> None:
        """Remove the journal files from before trainer start number `incarnation`."""
        self._incarnation = max(incarnation, self._incarnation)
        self._start_flushing()

    def _start_flushing(self) -> None:
        """Start the task that flushes the queue, unless it is running."""
        if self._writing is None or self._writing.done():
            self._writing = asyncio.get_running_loop().create_task(
                self._flush_queue(), context=Context()
            )

    async def _flush_queue(self) -> None:
        """Write queued lines and remove obsolete files in batches, until none are left."""
        while self._waiting or self._to_remove or self._incarnation:
            batch = [
                (run, lines, self._written[run].lines == len(lines))
                for run, lines in self._waiting.items()
                if not self._written[run].broken
            ]
            done = {run: self._done.setdefault(run, asyncio.Event()) for run in self._waiting}
            ended, incarnation = self._to_remove, self._incarnation
            self._waiting, self._to_remove, self._incarnation = {}, [], 0
            for run, error in (await to_daemon(self._write, batch, ended, incarnation)).items():
                self._written[run].broken = True
                self._error_log.record(
                    "Could not write journals ahead", error, "Rollouts continue."
                )
            for run, event in done.items():
                del self._done[run]
                event.set()

    def _write(
        self,
        batch: list[tuple[ServerRun, list[bytes], bool]],
        ended: list[tuple[str, int]],
        older: int,
    ) -> dict[ServerRun, OSError]:
        """Write one batch and remove old files, in a thread. Return the errors by run.

        `batch` holds (run, lines, whether they begin a new file). `ended` holds the (rollout id,
        trainer start number) pairs whose files to remove. All files from before trainer start
        number `older` are removed too.
        """
        failed: dict[ServerRun, OSError] = {}
        for run, lines, first in batch:
            try:
                data = b"".join(lines)
                _append_lines(self._root, run.rollout_id, run.run, data, first=first)
            except OSError as error:
                failed[run] = error
        with contextlib.suppress(OSError):  # the next restore removes any leftovers
            _remove_rollouts(self._root, ended)
        if older:
            _remove_older(self._root, older)
        return failed
