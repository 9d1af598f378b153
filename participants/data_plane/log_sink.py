"""Appends rows to the row log, in batches. A policy server needs no trainer for that (F12)."""

from __future__ import annotations

from quiesce.participants.data_plane.log_lines import LineEncoder
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.plane import CAPTURE, CaptureSink, Row
from quiesce.storage.disk.appender import LineAppender, Write
from quiesce.storage.parts.shared_log import SYNC


class LogSink(LineAppender[bytes]):
    """A `CaptureSink` that appends to the row log. A stored line survives a kill (F13.2).

    Attributes:
        queue: The job's TransferQueue, to which a policy server copies each row, if it has one.
    """

    queue: CaptureSink | None = None

    def __init__(self, write: Write[bytes]) -> None:
        super().__init__(write, "the job's row log")

    async def sync(self) -> None:
        """Return once every line that any process has stored so far survives a power cut."""
        await self.append([SYNC])

    async def put(self, key: str, row: Row) -> None:
        await self.put_turn(key, row, LineEncoder())

    async def put_turn(self, key: str, row: PackedRow, encoder: LineEncoder) -> None:
        """Store a model call's row. `encoder` has encoded the earlier rows of its history."""
        line, on_written = encoder.encode(CAPTURE, key, row, {})
        await self.append([line])
        on_written()
