"""The write-ahead log of local rollouts: its files, its entries and its writer."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import re
import secrets
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextvars import Context
from pathlib import Path
from typing import Any

import msgspec
from attrs import define, evolve, field, frozen

from quiesce.fsm.ports.store import Fence, LogAccess
from quiesce.participants.local.catch_up import Schedule, group_of
from quiesce.participants.local.history import LocalHistory
from quiesce.participants.local.records import decode_history, name_in
from quiesce.storage.disk import durable
from quiesce.util.daemons import SerialDaemonExecutor, to_daemon
from quiesce.util.error_log import ThrottledLog
from quiesce.util.logs import logger

log = logger("quiesce.local")

FOLDER = ("journals", "local_rollouts")
LENGTH_BYTES, POSITION_BYTES = 8, 32
_NAME = re.compile(r"([0-9]{6,12})-([0-9]{6,12})_([0-9a-f]{64})\.log")
PATIENCE_S = 5.0  # the longest wait for a write; a hung disk must not stop the rollouts
SYNC_INTERVAL_S = 1.0  # a power failure loses this much; a killed process loses nothing


# -- files, which form a chain of authenticated records -------------------------------------------
#     journals/local_rollouts/<incarnation>-<sequence>_<position>.log
#
# A record consists of its length, its payload, and an HMAC of the payload and the previous record's
# HMAC. That HMAC is the position after the record. Each restore and each snapshot starts a file,
# which is named after its fence and the position that it continues from. No file is ever reopened,
# so a torn record is always the end of its file.


def _position_after(access: LogAccess, position: bytes, payload: bytes) -> bytes:
    """Return the log position after a record: the HMAC of the previous one and the payload."""
    return hmac.digest(access.key, position + payload, "sha256")


class LogFile:
    """One file of the log, which is created by its first `write`.

    Attributes:
        position: The position after the last record that was framed.
    """

    def __init__(self, access: LogAccess, fence: Fence, position: bytes) -> None:
        self._access, self.position = access, position
        self._name = f"{fence.incarnation:06}-{fence.sequence:06}_{position.hex()}.log"
        self._fd: int | None = None
        self._is_name_durable = False

    def frame(self, payload: bytes) -> bytes:
        """Wrap a payload as a log record, adding its length and an HMAC.

        Each HMAC covers the previous one, so records must be written in the order they were made.
        """
        self.position = _position_after(self._access, self.position, payload)
        return len(payload).to_bytes(LENGTH_BYTES) + payload + self.position

    def write(self, record: bytes) -> None:
        """Append a record from `frame` without fsync, creating the file if needed."""
        if self._fd is None:
            with durable.closing(durable.open_below(self._access.root, FOLDER, make_from=0)) as fd:
                self._fd = durable.create_file(self._name, fd)
            weakref.finalize(self, durable.close, self._fd)
        durable.write_all(self._fd, record, self._name)

    def sync(self) -> None:
        """Fsync the file and, the first time, its folders. It may run concurrently with `write`."""
        assert self._fd is not None, "only a file that was written to is synced"
        durable.fsync_and_close(durable.duplicate(self._fd, self._name), self._name)
        if not self._is_name_durable:
            for depth in range(len(FOLDER), 0, -1):
                durable.fsync_directory(self._access.root.joinpath(*FOLDER[:depth]))
            durable.fsync_root(self._access.root)
            self._is_name_durable = True


@frozen(order=True)
class _Listed:
    """A log file on disk, with its sort key and the log position at which it starts."""

    order: tuple[int, int]
    start: bytes
    name: str


def read(access: LogAccess, position: bytes, since: Fence | None) -> Iterator[tuple[bytes, bytes]]:
    """Yield (payload, new position) for each intact log record after `position`.

    A position is the HMAC that ends a record. `access` has the log's location and HMAC key.

    Args:
        since: The sequence id of the restored snapshot. Older files are ignored.
    """
    oldest = max((access.first_incarnation, 0), (0, 0) if since is None else _order(since))
    files = [file for file in _listed(access.root) if file.order >= oldest]
    newest_at = {file.start: file for file in files}
    current, rest = None, memoryview(b"")
    while True:
        # A later process may have continued from the middle of a file, abandoning the rest.
        if (file := newest_at.pop(position, None)) and (current is None or file > current):
            current, rest = file, memoryview(_content(access.root, file.name))
        end = LENGTH_BYTES + int.from_bytes(rest[:LENGTH_BYTES])
        if current is None or len(rest) < end + POSITION_BYTES:
            return
        payload = bytes(rest[LENGTH_BYTES:end])
        position = _position_after(access, position, payload)
        if not hmac.compare_digest(position, rest[end : end + POSITION_BYTES]):
            log.warning(
                "The write-ahead log %s is damaged or was written with another key. Its last %d "
                "bytes are ignored, and their turns run again.",
                *(current.name, len(rest)),
            )
            return
        yield payload, position
        rest = rest[end + POSITION_BYTES :]


def remove_older(root: Path, fence: Fence) -> None:
    """Delete the log files from before the snapshot that `fence` identifies."""
    for file in _listed(root):
        if file.order < _order(fence):
            durable.remove_below(root, (*FOLDER, file.name))


def _listed(root: Path) -> list[_Listed]:
    """Return the log files under this snapshot root, oldest first."""
    names = []
    with contextlib.suppress(FileNotFoundError):
        names = durable.names_in(root.joinpath(*FOLDER))
    found = filter(None, map(_NAME.fullmatch, names))
    return sorted(_Listed((int(m[1]), int(m[2])), bytes.fromhex(m[3]), m[0]) for m in found)


def _content(root: Path, name: str) -> bytes:
    """Return the bytes of the log file with this name."""
    with durable.closing(durable.open_below(root, FOLDER)) as folder:
        return b"".join(durable.read_chunks(name, folder))


def _order(fence: Fence) -> tuple[int, int]:
    """Return a key that sorts snapshots and restores from oldest to newest."""
    return fence.incarnation, fence.sequence


# -- entries, each leading from one consistent cut to the next ------------------------------------


@frozen
class LogEntry:
    """The changes since the previous entry, which apply in the order of these attributes.

    Attributes:
        forgotten: Groups to remove from the schedule.
        dropped: Rollouts to remove from the histories and the schedule.
        replaced: Complete histories in their stored form, which replace any earlier ones.
        continued: Additions to existing histories.
        unfinished: Rollouts that are being played.
        finished: Rollouts that have ended, in order.
        schedule: The complete schedule. It is long, so most entries only amend it.
    """

    forgotten: list[str] = field(factory=list)
    dropped: list[str] = field(factory=list)
    replaced: list[Any] = field(factory=list)
    continued: list[Any] = field(factory=list)
    unfinished: list[str] = field(factory=list)
    finished: list[str] = field(factory=list)
    schedule: Schedule | None = None


@frozen
class Cut:
    """Everything that a snapshot taken at one position of the log would contain."""

    histories: list[LocalHistory]
    schedule: Schedule
    position: bytes


def replay(access: LogAccess, start: Cut, since: Fence | None) -> list[Cut]:
    """Apply the write-ahead log to the snapshot's state `start`, and return the states reached.

    The list has the state just before each new trainer checkpoint, and the state at the log's end.
    A checkpoint drops the rollouts that it was trained on, so a trainer that resumes from an
    earlier checkpoint needs an earlier state. Log files older than the snapshot `since` are
    ignored, and nothing is unpickled.
    """
    cuts, state, position = [], _State(start), start.position
    decode = msgspec.msgpack.Decoder(LogEntry).decode
    try:
        for payload, after in read(access, position, since):
            entry = decode(payload)
            if entry.schedule and entry.schedule.saved_step != state.schedule.saved_step:
                cuts.append(state.cut(position))
            state.apply(entry)
            position = after
    except (OSError, msgspec.DecodeError) as error:
        log.warning("Could not read all of the write-ahead log (%s). Some turns run again.", error)
    return [*cuts, state.cut(position)]


class _State:
    """The histories and trainer progress that result from applying log entries to a snapshot."""

    def __init__(self, start: Cut) -> None:
        self._histories = {history.name: history for history in start.histories}
        self._set(start.schedule)

    def _set(self, schedule: Schedule) -> None:
        """Replace the record of consumed, finished and unfinished rollouts with `schedule`."""
        self.schedule, self._consumed = schedule, dict(schedule.consumed)
        self._finished = dict.fromkeys(schedule.finished)
        self._unfinished = set(schedule.unfinished)

    def apply(self, entry: LogEntry) -> None:
        """Update the histories and the schedule with one log entry."""
        for group in entry.forgotten:
            self._consumed.pop(group, None)
        self._drop(entry.dropped)
        self._histories.update(
            (name_in(record), decode_history(record)) for record in entry.replaced
        )
        for record in entry.continued:
            self._histories[name_in(record)] = decode_history(
                record, self._histories[name_in(record)]
            )
        self._unfinished.update(entry.unfinished)
        self._finished.update(dict.fromkeys(entry.finished))
        if entry.schedule is not None:
            self._set(entry.schedule)

    def _drop(self, names: Iterable[str]) -> None:
        """Remove these rollouts from the histories and the schedule."""
        for name in names:
            self._histories.pop(name, None)
            self._finished.pop(name, None)
            self._unfinished.discard(name)

    def cut(self, position: bytes) -> Cut:
        """Return what a snapshot taken now, at this log position, would contain."""
        waiting = sorted(self._unfinished - self._finished.keys())
        schedule = evolve(
            self.schedule,
            consumed=dict(self._consumed),
            finished=tuple(self._finished),
            unfinished=tuple(name for name in waiting if group_of(name) not in self._consumed),
        )
        return Cut(list(self._histories.values()), schedule, position)


# -- the writer, with group commit ----------------------------------------------------------------


@define
class Unlogged:
    """What has changed since the last log entry.

    Attributes:
        rollouts: The names of the changed rollouts, ordered by their last change.
        dropped: Rollouts that were dropped, even if their names are in use again.
        forgotten: Groups that were forgotten.
        has_schedule: The next entry must include the complete schedule.
    """

    rollouts: dict[str, None] = field(factory=dict)
    dropped: set[str] = field(factory=set)
    forgotten: set[str] = field(factory=set)
    has_schedule: bool = False


class WriteAheadWriter:
    """The log's writer. It has one write in flight, and batches later changes into the next entry.

    Args:
        fence: The fence of the restore, which names the first file.
        position: The position from which the log continues.
        entry_of: Builds an entry from the current state of whatever has changed.
    """

    def __init__(
        self,
        access: LogAccess,
        fence: Fence,
        position: bytes,
        entry_of: Callable[[Unlogged], LogEntry],
    ) -> None:
        self._access, self._entry_of = access, entry_of
        self._loop, self._writer = asyncio.get_running_loop(), SerialDaemonExecutor()
        self._file: LogFile | None = LogFile(access, fence, position)  # None after a failure
        self._unlogged: Unlogged | None = None
        self._records: list[tuple[LogFile, bytes]] = []  # framed, and not written yet
        self._waiting: list[asyncio.Future[None]] = []  # for the next write
        self._waiting_in_flight: list[asyncio.Future[None]] = []
        self._writing: asyncio.Task[None] | None = None
        self._syncing: asyncio.Task[None] | None = None
        self._unsynced: set[LogFile] = set()
        self._is_lagging = False
        self._failures, self._delays = ThrottledLog(log), ThrottledLog(log)

    @property
    def is_current(self) -> bool:
        """Whether the log is open and keeping up, so that rollouts wait for their writes."""
        return self._file is not None and not self._is_lagging

    def changing(self) -> Unlogged:
        """Return the object in which to note a change, and schedule it to be written.

        The write starts once the caller yields to the event loop.
        """
        if self._unlogged is None:
            self._unlogged = Unlogged()
        if not _is_running(self._writing) and self._file and not self._loop.is_closed():
            self._writing = self._loop.create_task(self._write_all(), context=Context())
            # A task that is cancelled before it starts would skip a `finally`.
            self._writing.add_done_callback(self._after_writing)
        return self._unlogged

    async def written(self) -> None:
        """Wait until the changes so far are written, unless the disk is failing or slow."""
        if _is_running(self._writing) and self.is_current:
            is_in_flight = self._unlogged is None and not self._records
            waiting = self._waiting_in_flight if is_in_flight else self._waiting
            waiting.append(written := self._loop.create_future())
            await written

    def rotate(self, fence: Fence) -> bytes:
        """Start the file that follows the snapshot being taken, and return its start position."""
        self._frame()
        # After a failure the log has a gap, so no earlier record may chain to the new file.
        position = self._file.position if self._file else secrets.token_bytes(POSITION_BYTES)
        self._file = LogFile(self._access, fence, position)
        return position

    def close(self) -> None:
        """Stop logging, and discard the changes that are not yet in an entry."""
        self._file = self._unlogged = None

    def _frame(self) -> None:
        """Turn the unlogged changes into a record, and queue it for writing."""
        unlogged, self._unlogged = self._unlogged, None
        if unlogged is None:
            return
        entry = self._entry_of(unlogged)
        if self._file is not None:
            try:
                self._records.append((self._file, self._file.frame(msgspec.msgpack.encode(entry))))
            except (ValueError, OverflowError) as error:  # such as a name that is not UTF-8
                self._fail(self._file, error)

    async def _write_all(self) -> None:
        """Write batches of changes until none is left, waking each batch's waiters."""
        while self._records or (self._unlogged and self._file):
            self._frame()
            records, self._records = self._records, []
            self._waiting_in_flight += self._waiting
            self._waiting.clear()
            timer = self._loop.call_later(PATIENCE_S, self._stop_waiting)
            try:
                await self._write(records)
            finally:
                timer.cancel()
            _wake(self._waiting_in_flight)

    def _after_writing(self, task: asyncio.Task[None]) -> None:
        """Wake all remaining waiters when the writer task ends, even if it failed."""
        if task is self._writing:
            _wake(self._waiting_in_flight, self._waiting)

    async def _write(self, records: list[tuple[LogFile, bytes]]) -> None:
        """Append the records to their files in a thread, and schedule an fsync."""
        started_s = self._loop.time()
        for file, record in records:
            try:
                await self._loop.run_in_executor(self._writer, file.write, record)
            except OSError as error:
                self._fail(file, error)
            else:
                self._failures.reset()
                self._unsynced.add(file)
        self._is_lagging = self._loop.time() - started_s > PATIENCE_S
        if not _is_running(self._syncing):
            self._syncing = self._loop.create_task(self._sync_all())

    async def _sync_all(self) -> None:
        """Fsync the written files at intervals, until none is left unsynced."""
        while self._unsynced:
            await asyncio.sleep(SYNC_INTERVAL_S)
            files, self._unsynced = self._unsynced, set()
            for file in files:
                try:
                    await to_daemon(file.sync)
                except OSError as error:
                    self._fail(file, error)

    def _stop_waiting(self) -> None:
        """Warn that a write is slow, and let the rollouts continue without waiting for it."""
        error = TimeoutError(f"a write has taken over {PATIENCE_S:g} s")
        self._delays.record("The write-ahead log is behind", error, "Rollouts do not wait for it.")
        self._is_lagging = True
        _wake(self._waiting_in_flight, self._waiting)

    def _fail(self, file: LogFile, error: Exception) -> None:
        """Report a write error and, if `file` is current, stop logging until the next save."""
        then = "Rollouts continue. Until the next snapshot, a crash loses their new turns."
        self._failures.record("Could not write the write-ahead log", error, then)
        if file is self._file:
            self._file = None


def _is_running(task: asyncio.Task[None] | None) -> bool:
    return task is not None and not task.done()


def _wake(*queues: list[asyncio.Future[None]]) -> None:
    """Resolve every future in these lists, and empty the lists."""
    for queue in queues:
        for waiter in queue:
            if not waiter.done():
                waiter.set_result(None)
        queue.clear()
