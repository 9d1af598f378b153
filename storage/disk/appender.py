"""How lines reach the row log, the archive, the step log and a run's results (F13).

A successful `write` proves nothing, because NFS and quotas report a full disk later and drop the
data. So a line counts as stored only after an fsync, and is written again after any error. Only
the row log on a local disk lets its callers continue before that.
"""

from __future__ import annotations

import asyncio
import contextvars
import errno
import fcntl
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence

from quiesce.storage.disk import durable
from quiesce.util import portable
from quiesce.util.daemons import SerialDaemonExecutor

RETRY_EVERY_S = 0.5

type Write[T] = Callable[[Sequence[T]], Awaitable[None]]


def append_durably(fd: int, data: bytes, path: object) -> int:
    """Like `append_to_file`, and then fsync the file."""
    offset = append_to_file(fd, data, path)
    sync_file(fd, path)
    return offset


def append_to_file(fd: int, data: bytes, path: object) -> int:
    """Write to a file that is open for appending. Return the offset at which the data begins.

    Raises:
        OSError: Any part of the data may be in the file, and may still disappear.
    """
    with durable.error_context("append to", path):
        written = os.write(fd, data)
        offset = os.lseek(fd, 0, os.SEEK_CUR) - written
        if written < len(data):
            durable.write_all(fd, data[written:], path)
            if os.lseek(fd, 0, os.SEEK_CUR) != offset + len(data):
                raise OSError(errno.EAGAIN, "another process wrote in between")
    return offset


def sync_file(fd: int, path: object) -> None:
    with durable.error_context("fsync file", path):
        os.fsync(fd)
        portable.flush_drive(fd)


def write_again(fd: int, pieces: Mapping[int, bytes], path: object) -> None:
    """Repeat appends at their offsets, because a local disk drops them if their fsync fails."""
    # ext4 leaves their blocks marked as unwritten if a write finds them in the cache. Only clean
    # pages can be dropped, and another process may have appended since.
    sync_file(fd, path)
    with durable.error_context("drop from the cache", path):
        portable.drop_from_cache(fd, 0, 0)  # A size of 0 means the whole file.
    flags = fcntl.fcntl(fd, fcntl.F_GETFL)
    fcntl.fcntl(fd, fcntl.F_SETFL, flags & ~os.O_APPEND)
    try:
        for offset, data in pieces.items():
            os.lseek(fd, offset, os.SEEK_SET)
            durable.write_all(fd, data, path)
    finally:
        fcntl.fcntl(fd, fcntl.F_SETFL, flags)


def in_own_thread[T](write: Callable[[Sequence[T]], None]) -> Write[T]:
    """Make a blocking function async, so that a slow disk does not stop the event loop."""
    thread = SerialDaemonExecutor()
    return lambda lines: asyncio.get_running_loop().run_in_executor(thread, write, lines)


class GroupCommit[T]:
    """Calls `write` once for all callers that have arrived during its previous call."""

    def __init__(self, write: Write[T]) -> None:
        self._write = write
        self._waiting: dict[asyncio.Future[None], Sequence[T]] = {}
        self._task: asyncio.Task[None] | None = None

    async def __call__(self, lines: Sequence[T]) -> None:
        """Return once the lines are written, or raise the error of their batch."""
        written = asyncio.Future[None]()
        self._waiting[written] = lines
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._write_all(), context=contextvars.Context())
        try:
            await written
        finally:
            self._waiting.pop(written, None)

    async def _write_all(self) -> None:
        while batch := self._waiting:
            self._waiting = {}
            try:
                await self._write([line for lines in batch.values() for line in lines])
            except Exception as error:  # noqa: BLE001  Each caller raises it.
                for written in batch:
                    if not written.done():
                        written.set_exception(error)
            else:
                for written in batch:
                    if not written.done():
                        written.set_result(None)


class LineAppender[T]:
    """Writes lines in batches, and waits for a failing disk, because giving up would lose work.

    Args:
        write: Stores a batch, or raises OSError.
        target: What a warning calls the file.
    """

    def __init__(self, write: Write[T], target: object) -> None:
        self._write = write
        self._commit = GroupCommit(write)
        self._target = target
        self._has_warned = False

    async def append(self, lines: Sequence[T]) -> None:
        """Return once the lines are stored."""
        await self._until_written(self._commit, lines)

    async def append_alone(self, lines: Sequence[T]) -> None:
        """Like `append`, but cheaper, for a caller that collects batches itself."""
        await self._until_written(self._write, lines)

    async def _until_written(self, write: Write[T], lines: Sequence[T]) -> None:
        while True:
            try:
                await write(lines)
            except OSError as error:
                if not self._has_warned:
                    durable.log.warning(
                        "Could not write to %s (%s). Rollouts wait until it works. Check that "
                        "disk's free space, quota and permissions.",
                        self._target,
                        error,
                    )
                self._has_warned = True
            else:
                self._has_warned = False
                return
            await asyncio.sleep(RETRY_EVERY_S)
