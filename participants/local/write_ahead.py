"""Appends the changes of local rollouts to a log, with group commit (E16, E19)."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from contextvars import Context

import msgspec
from attrs import define, field

from quiesce.fsm.ports.daemons import SerialDaemon, to_daemon
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.store import Fence, LogAccess
from quiesce.participants.error_log import ThrottledLog
from quiesce.participants.local.log_entries import Entry
from quiesce.participants.local.log_files import POSITION_BYTES, LogFile

log = logger("quiesce.local")

PATIENCE_S = 5.0  # the longest wait for a write; a hung disk must not stop the rollouts
SYNC_INTERVAL_S = 1.0  # a power failure loses this much; a killed process loses nothing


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


class WriteAhead:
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
        entry_of: Callable[[Unlogged], Entry],
    ) -> None:
        self._access, self._entry_of = access, entry_of
        self._loop, self._writer = asyncio.get_running_loop(), SerialDaemon()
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
        """Whether a crash would lose no more than the turns that are waiting for the log."""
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
                self._failures.over()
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
        self._delays.met("The write-ahead log is behind", error, "Rollouts do not wait for it.")
        self._is_lagging = True
        _wake(self._waiting_in_flight, self._waiting)

    def _fail(self, file: LogFile, error: Exception) -> None:
        """Report a write error and, if `file` is current, stop logging until the next save."""
        then = "Rollouts continue. Until the next snapshot, a crash loses their new turns."
        self._failures.met("Could not write the write-ahead log", error, then)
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
