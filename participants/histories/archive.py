"""Archives finished rollouts in JSONL files, so that a training run's trajectories survive it.

The files are for people and notebooks, and no restore reads them. So nothing is fsynced, and a disk
that fails or hangs loses only lines of these files, never a rollout.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import secrets
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from quiesce.fsm.ports.daemons import DAEMONS
from quiesce.fsm.ports.logs import logger
from quiesce.participants.error_log import ThrottledLog
from quiesce.participants.histories.archive_format import encode_line
from quiesce.participants.histories.history import History
from quiesce.storage.disk import durable
from quiesce.storage.disk.paths import resolve_user_path

log = logger("quiesce.rollouts")

FOLDER = "rollouts"  # the folder below a root in which the commands look for archives
# A name has the incarnation, the writer's start time and id, and a segment number, so it sorts by
# age.
SEGMENT = re.compile(r"rollouts_\d+_\d{8}T\d{6}Z_[0-9a-f]+_\d+\.jsonl")
SEGMENT_BYTES = 64 << 20
LIMIT_S = 10.0


class RolloutArchive:
    """Appends finished rollouts to its own files in `folder`, which processes may share.

    Args:
        segment_bytes: The file size at which a new file is started.
        limit_s: The longest time that `keep` waits for the disk.

    Raises:
        ValueError: The folder's path is an obvious mistake.
    """

    def __init__(
        self, folder: Path | str, *, segment_bytes: int = SEGMENT_BYTES, limit_s: float = LIMIT_S
    ) -> None:
        self.folder, self._limit_s = resolve_user_path(folder), limit_s
        self.segments = ArchiveSegments(self.folder, segment_bytes)
        self._write_lock = asyncio.Lock()  # held for as long as a thread writes
        self._overdue = False
        self._errors = ThrottledLog(log)

    async def keep(self, history: History, incarnation: int) -> None:
        """Append the history, or log a warning if that fails.

        `incarnation` numbers the trainer's start or restore. While a write hangs, further calls
        return at once.
        """
        await self.keep_line(partial(encode_line, history, incarnation), incarnation)

    async def keep_line(self, encode: Callable[[], bytes], incarnation: int) -> None:
        """Like `keep`, for the line that `encode` returns, with its newline, in a thread."""
        try:
            await self._write(lambda: self.segments.append(encode(), incarnation))
        except (OSError, TypeError, ValueError, RecursionError) as error:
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

    async def _write(self, append: Callable[[], None]) -> None:
        """Run `append` in a thread after earlier writes, or raise TimeoutError if it is slow."""
        too_slow = TimeoutError(f"the disk took more than {self._limit_s:g} s")
        if self._overdue:
            raise too_slow
        try:
            async with asyncio.timeout(self._limit_s):
                await self._write_lock.acquire()
                await asyncio.shield(self._begin(append))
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

    The file is reopened for each line. It may be deleted at any time, and on a shared file system
    other hosts see a line only once the file is closed.
    """

    def __init__(self, folder: Path, segment_bytes: int) -> None:
        self._folder = folder
        self.limit_bytes = segment_bytes
        self.current: str | None = None  # the name of the only file that may still grow
        self._writer = f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}_{secrets.token_hex(4)}"
        self._incarnation, self._number = -1, 0
        self._complete_bytes = 0  # the current file's size up to the end of its last complete line

    def append(self, line: bytes, incarnation: int) -> None:
        """Write one line.

        A new file begins when the current one is full, or `incarnation` shows that the trainer has
        restarted or restored. A file that is gone is not created again, because it may have moved
        to a bucket.
        """
        name = self.current if incarnation == self._incarnation else None
        if name is None or not durable.exists(self._folder / name):
            self._incarnation, self._number, self._complete_bytes = incarnation, self._number + 1, 0
            name = f"rollouts_{incarnation:06d}_{self._writer}_{self._number:06d}.jsonl"
            self.current = name
        with open(self._open(name), "ab", buffering=0) as file:  # NFS reports errors at close
            size_bytes = os.fstat(file.fileno()).st_size
            if size_bytes > self._complete_bytes:  # a failed write has left a partial line
                file.truncate(self._complete_bytes)
            durable.write_all(file.fileno(), line, name)
        self._complete_bytes = min(size_bytes, self._complete_bytes) + len(line)
        if self._complete_bytes >= self.limit_bytes:
            self.end_file()

    def end_file(self) -> None:
        self.current = None

    def _open(self, name: str) -> int:
        """Open the file for appending, creating it and the archive folder if necessary.

        Both inherit the permissions of the archive folder's parent, as snapshots do (F7). The
        parent is never created, because it may be a volume that is not mounted.
        """
        if not durable.exists(self._folder):
            with contextlib.suppress(FileExistsError):
                durable.make_directory(self._folder, durable.inherited_mode(self._folder.parent))
        with durable.closing(durable.open_below(self._folder, ())) as folder:
            try:
                return durable.append_to(name, folder)
            except FileNotFoundError:
                return durable.create_file(name, folder)
