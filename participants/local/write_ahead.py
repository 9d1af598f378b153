"""The write-ahead log of local rollouts: its entries and its writer."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterable
from contextvars import Context
from typing import Any

import msgspec
from attrs import define, evolve, field, frozen

from quiesce.fsm.ports.participant import Facts
from quiesce.fsm.ports.store import Fence, LogAccess
from quiesce.participants.local.catch_up import Schedule, group_of
from quiesce.participants.local.history import LocalHistory
from quiesce.participants.local.log_chain import ChainedLog, entries_after
from quiesce.participants.local.records import decode_history, name_in
from quiesce.storage.parts.shared_log import TAIL_FACT, UPLOAD_EVERY_S, LogPosition, upload_failure
from quiesce.util.daemons import SerialDaemonExecutor, to_daemon
from quiesce.util.error_log import ThrottledLog
from quiesce.util.logs import logger

log = logger("quiesce.local")

POSITION_FACT = "log_position"
PATIENCE_S = 5.0  # the longest wait for a write; a hung disk must not stop the rollouts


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
    position: str


def replay(access: LogAccess, start: Cut, since: Fence | None) -> list[Cut]:
    """Apply the write-ahead log to the snapshot's state `start`, and return the states reached.

    The list has the state just before each new trainer checkpoint, and the state at the log's end.
    A checkpoint drops the rollouts that it was trained on, so a trainer that resumes from an
    earlier checkpoint needs an earlier state. Logs older than the snapshot `since` are
    ignored, and nothing is unpickled.
    """
    cuts, state, position = [], _State(start), start.position
    try:
        for record, after in entries_after(access, position, since):
            entry = msgspec.convert(record, LogEntry)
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

    def cut(self, position: str) -> Cut:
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
        fence: The fence of the restore, which names the first log.
        position: The position from which the log continues.
        entry_of: Builds an entry from the current state of whatever has changed.
    """

    def __init__(
        self,
        access: LogAccess,
        fence: Fence,
        position: str,
        entry_of: Callable[[Unlogged], LogEntry],
    ) -> None:
        self._access, self._entry_of = access, entry_of
        self._loop, self._writer = asyncio.get_running_loop(), SerialDaemonExecutor()
        self._log: ChainedLog | None = None  # It is None after a failure.
        self._unlogged: Unlogged | None = None
        self._lines: list[tuple[ChainedLog, bytes]] = []  # made, and not written yet
        self._waiting: list[asyncio.Future[None]] = []  # for the next write
        self._waiting_in_flight: list[asyncio.Future[None]] = []
        self._writing: asyncio.Task[None] | None = None
        self._uploading: asyncio.Task[None] | None = None
        self._uploads: dict[ChainedLog, Callable[[], bool]] = {}
        self._is_upload_due = False
        self._is_lagging = False
        self._failures, self._delays = ThrottledLog(log), ThrottledLog(log)
        self._begin(fence, position)

    @property
    def is_current(self) -> bool:
        """Whether the log is open and keeping up, so that rollouts wait for their writes."""
        return self._log is not None and not self._is_lagging

    def changing(self) -> Unlogged:
        """Return the object in which to note a change, and schedule it to be written.

        The write starts once the caller yields to the event loop.
        """
        if self._unlogged is None:
            self._unlogged = Unlogged()
        if not _is_running(self._writing) and self._log and not self._loop.is_closed():
            self._writing = self._loop.create_task(self._write_all(), context=Context())
            # A task that is cancelled before it starts would skip a `finally`.
            self._writing.add_done_callback(self._after_writing)
        return self._unlogged

    async def written(self) -> None:
        """Wait until the changes so far are written, unless the disk is failing or slow."""
        if _is_running(self._writing) and self.is_current:
            is_in_flight = self._unlogged is None and not self._lines
            waiting = self._waiting_in_flight if is_in_flight else self._waiting
            waiting.append(written := self._loop.create_future())
            await written

    def rotate(self, fence: Fence) -> Facts:
        """Begin the log that follows the snapshot being taken, and return that snapshot's facts."""
        self._make_line()
        # After a failure the log has a gap, so no earlier line may chain to the new one.
        position = self._log.position if self._log else secrets.token_hex()
        start = LogPosition(self._begin(fence, position).writer.name)
        return {POSITION_FACT: position, TAIL_FACT: {"position": msgspec.to_builtins(start)}}

    def _begin(self, fence: Fence, position: str) -> ChainedLog:
        self._log = ChainedLog(self._access, fence, position)
        if self._access.uploader_of is not None:
            self._uploads[self._log] = self._access.uploader_of(self._log.writer.name)
        return self._log

    def note_published(self) -> None:
        """Upload only the log of the last cut from now on, because its snapshot has the others."""
        self._uploads = dict(list(self._uploads.items())[-1:])
        self._upload_soon()

    def close(self) -> None:
        """Stop logging, and discard the changes that are not yet in an entry."""
        self._log = self._unlogged = None
        self._uploads = {}

    def _make_line(self) -> None:
        """Turn the unlogged changes into a line, and queue it for writing."""
        unlogged, self._unlogged = self._unlogged, None
        if unlogged is None:
            return
        entry = self._entry_of(unlogged)
        if self._log is not None:
            try:
                self._lines.append((self._log, self._log.line_of(entry)))
            except (ValueError, OverflowError) as error:  # such as a name that is not UTF-8
                self._fail(self._log, error)

    async def _write_all(self) -> None:
        """Write batches of changes until none is left, waking each batch's waiters."""
        while self._lines or (self._unlogged and self._log):
            self._make_line()
            lines, self._lines = self._lines, []
            self._waiting_in_flight += self._waiting
            self._waiting.clear()
            timer = self._loop.call_later(PATIENCE_S, self._stop_waiting)
            try:
                await self._write(lines)
            finally:
                timer.cancel()
            _wake(self._waiting_in_flight)

    def _after_writing(self, task: asyncio.Task[None]) -> None:
        """Wake all remaining waiters when the writer task ends, even if it failed."""
        if task is self._writing:
            _wake(self._waiting_in_flight, self._waiting)

    async def _write(self, lines: list[tuple[ChainedLog, bytes]]) -> None:
        """Append the lines to their logs in a thread."""
        started_s = self._loop.time()
        for chained, line in lines:
            try:
                await self._loop.run_in_executor(self._writer, chained.writer.append, [line])
            except OSError as error:
                self._fail(chained, error)
                await self._loop.run_in_executor(self._writer, chained.writer.close)
            else:
                self._failures.reset()
        self._is_lagging = self._loop.time() - started_s > PATIENCE_S
        self._upload_soon()

    def _upload_soon(self) -> None:
        self._is_upload_due = True
        if self._uploads and not _is_running(self._uploading):
            self._uploading = self._loop.create_task(self._upload_all(), context=Context())

    async def _upload_all(self) -> None:
        """Copy new lines to the store's bucket at intervals, until none is left (F9.12)."""
        errors = ThrottledLog(log)
        while self._is_upload_due:
            await asyncio.sleep(UPLOAD_EVERY_S)
            self._is_upload_due = False
            try:
                for upload_next in list(self._uploads.values()):
                    while await to_daemon(upload_next):
                        pass
            except OSError as error:
                errors.record(*upload_failure(error))
                self._is_upload_due = True

    def _stop_waiting(self) -> None:
        """Warn that a write is slow, and let the rollouts continue without waiting for it."""
        error = TimeoutError(f"a write has taken over {PATIENCE_S:g} s")
        self._delays.record("The write-ahead log is behind", error, "Rollouts do not wait for it.")
        self._is_lagging = True
        _wake(self._waiting_in_flight, self._waiting)

    def _fail(self, chained: ChainedLog, error: Exception) -> None:
        """Report a write error and, if that log is current, stop logging until the next save."""
        then = "Rollouts continue. Until the next snapshot, a crash loses their new turns."
        self._failures.record("Could not write the write-ahead log", error, then)
        if chained is self._log:
            self._log = None


def _is_running(task: asyncio.Task[None] | None) -> bool:
    return task is not None and not task.done()


def _wake(*queues: list[asyncio.Future[None]]) -> None:
    """Resolve every future in these lists, and empty the lists."""
    for queue in queues:
        for waiter in queue:
            if not waiter.done():
                waiter.set_result(None)
        queue.clear()
