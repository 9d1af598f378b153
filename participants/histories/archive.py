"""Archives finished rollouts in JSONL files, so that a training run's trajectories survive it.

No restore needs the files, but reports, forks and rescoring do. So a line is durable before its
rollout counts as finished (F13.3).
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from attrs import define, field

from quiesce.participants.histories.archive_format import PlainLine, encode_line, pieces_to_store
from quiesce.participants.histories.history import History
from quiesce.participants.histories.logged_blobs import LoggedBlobs
from quiesce.storage.disk import durable
from quiesce.storage.disk.appender import GroupCommit, LineAppender
from quiesce.storage.disk.line_file import LineFile, open_inheriting
from quiesce.storage.disk.paths import resolve_user_path
from quiesce.util.batching import batches_of_size
from quiesce.util.daemons import DAEMONS
from quiesce.util.error_log import ThrottledLog
from quiesce.util.logs import logger
from quiesce.util.shielding import shield

log = logger("quiesce.rollouts")

FOLDER = "rollouts"  # the folder below a root in which the commands look for archives
# A name has the incarnation, the writer's start time and id, and a segment number, so it sorts by
# age.
SEGMENT = re.compile(r"rollouts_\d+_\d{8}T\d{6}Z_[0-9a-f]+_\d+\.jsonl")
SEGMENT_BYTES = 64 << 20
WRITE_BYTES = 1 << 22  # limits the memory that a line with many blobs takes
LIMIT_S = 10.0
MAX_WAIT_S = 1800.0  # The archive may have a disk of its own, whose failure stops no save.


@define(eq=False)
class _Line:
    """A line on its way to the disk. A batch that is tried again skips those that have arrived."""

    encode: Callable[[], PlainLine]
    incarnation: int
    blobs: LoggedBlobs | None
    root_key: bytes | None = field(repr=False)
    plain: PlainLine | None = None
    error: Exception | None = None
    is_written: bool = False

    @property
    def size_bytes(self) -> int:
        """Its size before compression."""
        return sum(map(len, self.plain or ())) + (self.blobs.size_bytes if self.blobs else 0)

    def pieces(self) -> Iterator[bytes]:
        assert self.plain is not None
        return pieces_to_store(self.plain, self.blobs.read if self.blobs else None, self.root_key)

    def is_due(self) -> bool:
        """Encode the line if necessary, and return whether it still has to be written."""
        if not (self.plain or self.error or self.is_written):
            try:
                self.plain = self.encode()
            except (KeyError, TypeError, ValueError, RecursionError) as error:
                self.error = error
        return not (self.is_written or self.error)


class RolloutArchive:
    """Appends finished rollouts to its own files in `folder`, which processes may share.

    Args:
        segment_bytes: The file size at which a new file is started.
        limit_s: The longest time that one attempt waits for the disk.
        waits: Whether `keep` tries until the disk works, and raises OSError after `MAX_WAIT_S`.
            Otherwise a failure loses the line.

    Attributes:
        root_key: The key of a signed root, which then signs each line.

    Raises:
        ValueError: The folder's path is an obvious mistake.
    """

    def __init__(
        self,
        folder: Path | str,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        limit_s: float = LIMIT_S,
        waits: bool = False,
    ) -> None:
        self.folder, self._limit_s = resolve_user_path(folder), limit_s
        self.segments = ArchiveSegments(self.folder, segment_bytes)
        self._write_lock = asyncio.Lock()  # held for as long as a thread writes
        self._overdue = False
        self._errors = ThrottledLog(log)
        self._waits = waits
        self.root_key: bytes | None = None
        write = self._write_lines
        self._append = LineAppender(write, self.folder).append if waits else GroupCommit(write)

    async def keep(self, history: History, incarnation: int) -> None:
        """Append the history, or log a warning if that fails.

        `incarnation` numbers the trainer's start or restore. While a write hangs, further attempts
        fail at once.
        """
        await self.keep_line(partial(encode_line, history, incarnation), incarnation)

    async def keep_line(
        self, encode: Callable[[], PlainLine], incarnation: int, blobs: LoggedBlobs | None = None
    ) -> None:
        """Like `keep`, for the line that `encode` returns in a thread.

        The `blobs` take the place of its references to them, so that it outlives the job's log.
        """
        line = _Line(encode, incarnation, blobs, self.root_key)
        try:
            async with asyncio.timeout(MAX_WAIT_S if self._waits else None):
                await self._append([line])
            error = line.error
        except OSError as failure:
            if self._waits:
                raise OSError(
                    f"Could not write to {self.folder} for {MAX_WAIT_S:g} s. Repair that disk and "
                    "start again, and the rollouts continue."
                ) from failure
            error = failure
        if error is not None:
            self._errors.record(
                f"Could not archive finished rollouts in {self.folder}", error, "Check that disk."
            )
        else:
            if lost := self._errors.count:
                log.warning(
                    "Archiving in %s works again. Up to %d rollouts that finished while it was "
                    "failing are not archived.",
                    *(self.folder, lost),
                )
            self._errors.reset()

    async def end_file(self) -> None:
        """Stop appending to the current file. Raises TimeoutError if a write hangs."""
        await self._write(self.segments.end_file)

    async def _write_lines(self, lines: Sequence[_Line]) -> None:
        await self._write(partial(self.segments.append, lines))

    async def _write(self, append: Callable[[], None]) -> None:
        """Run `append` in a thread after earlier writes, or raise TimeoutError if it is slow."""
        too_slow = TimeoutError(f"the disk took more than {self._limit_s:g} s")
        if self._overdue:
            raise too_slow
        try:
            async with asyncio.timeout(self._limit_s):
                await self._write_lock.acquire()
                await shield(self._begin(append))
        except TimeoutError:
            self._overdue = self._write_lock.locked()
            raise too_slow from None

    def _begin(self, append: Callable[[], None]) -> asyncio.Future[None]:
        """Start the write in a thread. The lock is held until it ends, even after a timeout."""
        loop = asyncio.get_running_loop()
        try:
            writing = loop.run_in_executor(DAEMONS, append)
        except OSError:
            self._end_write()
            raise
        writing.add_done_callback(self._end_write)
        return writing

    def _end_write(self, writing: asyncio.Future[None] | None = None) -> None:
        """Release the write lock after a write has ended or failed to start."""
        if writing is not None and not writing.cancelled():
            writing.exception()  # otherwise asyncio logs the error of an overdue write
        self._overdue = False
        self._write_lock.release()


class ArchiveSegments:
    """Appends lines to a series of files, with blocking I/O.

    The file is reopened for each batch. It may be deleted at any time, and on a shared file system
    other hosts see a line only once the file is closed.
    """

    def __init__(self, folder: Path, segment_bytes: int) -> None:
        self._folder = folder
        self.limit_bytes = segment_bytes
        self._file: LineFile | None = None
        self._writer = f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}_{secrets.token_hex(4)}"
        self._incarnation, self._number = -1, 0

    @property
    def current(self) -> str | None:
        """The name of the only file that may still grow."""
        file = self._file
        return None if file is None else file.path.name

    def append(self, lines: Sequence[_Line]) -> None:
        """Make the lines durable, with one fsync for as many as fit into a file uncompressed."""
        due = filter(_Line.is_due, lines)
        line = next(due, None)
        while line is not None:
            with contextlib.closing(self._open(line.incarnation)) as file:
                batch = [line]
                room_bytes = self.limit_bytes - file.size_bytes - line.size_bytes
                while (line := next(due, None)) and room_bytes > 0:
                    if line.incarnation != self._incarnation:
                        break
                    batch.append(line)
                    room_bytes -= line.size_bytes
                pieces = (piece for each in batch for piece in each.pieces())
                file.write_pieces(map(b"".join, batches_of_size(pieces, len, WRITE_BYTES)))
            for each in batch:
                each.is_written = True
                each.plain = None
            with contextlib.suppress(OSError):  # The file may have been deleted.
                if file.path.stat().st_size >= self.limit_bytes:
                    self.end_file()

    def end_file(self) -> None:
        self._file = None

    def _open(self, incarnation: int) -> LineFile:
        """Open the current file, creating it and the archive folder if necessary.

        A new file begins when `incarnation` shows that the trainer has restarted or restored. A
        file that is gone is not created again, because it may have moved to a bucket.

        Both inherit the permissions of the archive folder's parent, as snapshots do (F7). The
        parent is never created, because it may be a volume that is not mounted.
        """
        if not durable.exists(self._folder):
            with contextlib.suppress(FileExistsError):
                durable.make_directory(self._folder, durable.inherited_mode(self._folder.parent))
            durable.fsync_root(self._folder.parent)
        file = self._file
        if file is None or incarnation != self._incarnation or not durable.exists(file.path):
            self._incarnation = incarnation
            self._number += 1
            name = f"rollouts_{incarnation:06d}_{self._writer}_{self._number:06d}.jsonl"
            file = self._file = LineFile(self._folder / name, open_inheriting)
        file.open()
        return file
