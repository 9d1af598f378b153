"""Appends rows to the row log, in batches. A policy server needs no trainer for that (F12)."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Sequence
from itertools import islice

from quiesce.fsm.ports.daemons import SerialDaemonExecutor
from quiesce.fsm.ports.logs import logger
from quiesce.participants.data_plane.log_lines import LineEncoder
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.plane import CAPTURE, Row
from quiesce.participants.error_log import ThrottledLog
from quiesce.storage.parts.shared_log import Position

RETRY_EVERY_S = 0.5

Append = Callable[[Sequence[bytes]], Awaitable[Sequence[Position]]]


def in_own_thread(append: Callable[[Sequence[bytes]], Sequence[Position]]) -> Append:
    """Make a blocking function async, so that a slow disk does not stop the event loop."""
    thread = SerialDaemonExecutor()
    return lambda lines: asyncio.get_running_loop().run_in_executor(thread, append, lines)


class GroupCommit:
    """Calls `append` once for all callers that have arrived during its previous call."""

    def __init__(self, append: Append) -> None:
        self._append = append
        self._waiting: dict[asyncio.Future[list[Position]], Sequence[bytes]] = {}
        self._task: asyncio.Task[None] | None = None

    async def __call__(self, lines: Sequence[bytes]) -> list[Position]:
        """Return the positions of the lines, or raise the error of their batch."""
        written = asyncio.Future[list[Position]]()
        self._waiting[written] = lines
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._write(), context=contextvars.Context())
        try:
            return await written
        finally:
            self._waiting.pop(written, None)

    async def _write(self) -> None:
        while batch := self._waiting:
            self._waiting = {}
            try:
                positions = iter(await self._append([x for lines in batch.values() for x in lines]))
            except Exception as error:  # noqa: BLE001  Each caller raises it.
                for written in batch:
                    if not written.done():
                        written.set_exception(error)
            else:
                for written, lines in batch.items():
                    own = list(islice(positions, len(lines)))
                    if not written.done():
                        written.set_result(own)


class LogSink:
    """A `CaptureSink` that appends to the row log."""

    def __init__(self, append: Append) -> None:
        self._append = GroupCommit(append)
        self._errors = ThrottledLog(logger("quiesce.data_plane"))

    async def put(self, key: str, row: Row) -> None:
        await self.put_turn(key, row, LineEncoder())

    async def put_turn(self, key: str, row: PackedRow, encoder: LineEncoder) -> None:
        """Store a model call's row. `encoder` has encoded the earlier rows of its history."""
        line, on_written = encoder.encode(CAPTURE, key, row, {})
        on_written(await self.append(line))

    async def append(self, line: bytes) -> Position:
        """Write a line. It waits for a full disk, because giving up would discard a sample."""
        while True:
            try:
                [position] = await self._append([line])
            except OSError as error:
                then = "Rollouts wait until it works. Check the disk of the job's folder."
                self._errors.record("Could not write tokens to the row log", error, then)
                await asyncio.sleep(RETRY_EVERY_S)
            else:
                self._errors.reset()
                return position
