"""A job's default data plane: rows are in a log on disk, and only their positions in memory."""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.participants.data_plane.log_lines import (
    IndexRecord,
    LineEncoder,
    head_of,
    read_encoded,
    read_rows,
    read_texts,
)
from quiesce.participants.data_plane.log_sink import GroupCommit, LogSink, in_own_thread
from quiesce.participants.data_plane.packed import PackedRow, check_packed, unpack_row
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Row, Tag, check_row
from quiesce.participants.data_plane.row_index import LoggedRow, RowIndex, reference
from quiesce.storage.parts.shared_log import SEGMENT_BYTES, LogReader, LogWriter, Position

FOLDER = ".rows"
CLOSE_TIMEOUT_S = 5.0
READ_ROWS = {TRAIN: 8, CAPTURE: 512}  # how many rows are parsed at once, which limits the memory


def _open_sink(writer: LogWriter, _server: str = "") -> LogSink:
    return LogSink(in_own_thread(writer.append))


class LogDataPlane:
    """A `DataPlane` whose rows other processes append to a log in `root`, through `writer`.

    Every read first indexes the new lines, and the last line of a key counts.

    Attributes:
        index: The rows by partition. Only the event loop may use it.
    """

    def __init__(self, root: Path, segment_bytes: int = SEGMENT_BYTES) -> None:
        self.writer = LogWriter(root.absolute() / FOLDER, secrets.token_hex(5), segment_bytes)
        self.reader = LogReader(self.writer)
        self.index = defaultdict[str, RowIndex](RowIndex)
        self._arrived = deque[tuple[str, str, LoggedRow | None]]()
        self._sink_factory = partial(_open_sink, self.writer)
        self._sink = _open_sink(self.writer)
        self._follow = GroupCommit(in_own_thread(self._read_new))

    async def close(self) -> None:
        """Delete the log. If the disk hangs, that is left to the next start."""
        with contextlib.suppress(OSError):
            await asyncio.wait_for(to_daemon(self.reader.close), CLOSE_TIMEOUT_S)

    async def catch_up(self) -> None:
        """Index every line that was written before this call."""
        await self._follow(())
        while self._arrived:
            partition, key, row = self._arrived.popleft()
            if row is None:
                self.index[partition].pop(key)
            else:
                self.index[partition].put(key, row)

    def _read_new(self, _: object) -> Sequence[Position]:
        self.reader.read_new(self._on_line)
        return ()

    def _on_line(self, position: Position, line: bytes) -> None:
        head = head_of(line)
        try:
            row = reference(IndexRecord(head.summary, position), self.reader.segment)
        except KeyError:  # Its rollout has ended, and the earlier turns are deleted.
            row = None
        self._arrived.append((head.partition, head.summary.key, row))

    async def find(self, partition: str, keys: Iterable[str]) -> list[LoggedRow]:
        """Return references to these rows. Raises KeyError if one is missing."""
        if keys := list(keys):
            await self.catch_up()
        try:
            return list(map(self.index[partition].rows.__getitem__, keys))
        except KeyError as error:
            raise KeyError(f"partition {partition!r} has no row {error.args[0]!r}") from None

    async def put_joined(
        self, key: str, calls: Sequence[LoggedRow], columns: PackedRow, tag: Tag
    ) -> None:
        """Store a training row of `columns`, to which a read adds the joined columns of `calls`."""
        check_packed(key, columns)
        line, _ = LineEncoder().encode(TRAIN, key, columns, tag, [call.record for call in calls])
        await self._sink.append(line)
        await self.catch_up()

    async def get_texts(self, partition: str, keys: Iterable[str], *names: str) -> list[Row]:
        """Return some text columns of rows, in any order. Those of joined calls are left out."""
        found = await self.find(partition, keys)
        positions = (row.record.position for row in found)
        return await to_daemon(list, read_texts(self.reader.open_segment, positions, names))

    def encoded(self, calls: Collection[LoggedRow]) -> tuple[bytes, bytes]:
        """Return capture rows and their chunks as the archive stores them. It blocks."""
        return read_encoded(self.reader.open_segment, [call.record.position for call in calls])

    async def import_rows(
        self,
        partition: str,
        rows: Mapping[str, PackedRow],
        tag: Tag,
        encoders: defaultdict[str, LineEncoder],
    ) -> None:
        """Store rows, which share tokens with the rows of their runs that `encoders` have seen."""

        def write() -> None:
            for key, row in rows.items():
                encoder = encoders[key.partition("/")[0]] if partition == CAPTURE else LineEncoder()
                line, on_written = encoder.encode(partition, key, row, tag)
                on_written(*self.writer.append([line]))

        for key, row in rows.items():
            check_packed(key, row)
        await to_daemon(write)
        await self.catch_up()

    # -- DataPlane and PackedPlane ---------------------------------------------------------------

    async def put(self, key: str, row: Row) -> None:
        await self.put_rows(CAPTURE, {key: row}, {})

    async def put_rows(self, partition: str, rows: Mapping[str, Row], tag: Tag) -> None:
        for key, row in rows.items():
            check_row(key, row)
        await self.put_packed(partition, rows, tag)

    async def put_packed(self, partition: str, rows: Mapping[str, PackedRow], tag: Tag) -> None:
        if partition == TRAIN and len(rows) == 1:  # A rollout's result waits for a full disk.
            [(key, row)] = rows.items()
            await self.put_joined(key, (), row, tag)
        else:
            shared = LineEncoder()  # These are usually the copies for a group of forks.
            await self.import_rows(partition, rows, tag, defaultdict(lambda: shared))

    async def get_rows(self, partition: str, keys: Iterable[str]) -> dict[str, dict[str, Any]]:
        rows = await self.get_packed(partition, keys)
        return {key: unpack_row(row) for key, row in rows.items()}

    async def get_packed(self, partition: str, keys: Iterable[str]) -> dict[str, PackedRow]:
        keys = list(keys)
        found = await self.find(partition, keys)

        def read() -> dict[str, PackedRow]:
            positions = [row.record.position for row in found]
            count = READ_ROWS.get(partition, 1)
            batches = (positions[first : first + count] for first in range(0, len(keys), count))
            rows = (read_rows(self.reader.open_segment, batch) for batch in batches)
            return dict(zip(keys, chain.from_iterable(rows), strict=True))

        return await to_daemon(read) if found else {}

    async def keys(self, partition: str) -> dict[str, dict[str, Any]]:
        await self.catch_up()
        return {
            key: {} if (tag := row.record.summary.tag) == "{}" else json.loads(tag)
            for key, row in self.index[partition].rows.items()
        }

    async def half_born(self, partition: str) -> list[str]:  # noqa: ARG002
        return []

    async def clear(self, partition: str, keys: Iterable[str]) -> None:
        if keys := list(keys):
            await self.catch_up()
        for key in keys:
            self.index[partition].pop(key)
