"""A job's default data plane: rows are in a log on disk, and only their places in memory."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import errno
import secrets
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from quiesce.participants.data_plane.log_lines import (
    EXTERNAL,
    FILES,
    JOURNAL,
    LEDGER,
    SHARED_STATE,
    LineEncoder,
    LineHead,
    all_chunks,
    decode_rows,
    head_of,
    parse_line,
    texts_of,
)
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.data_plane.log_tail import LiveTail
from quiesce.participants.data_plane.packed import PackedRow, check_packed, unpack_row
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Row, Tag, check_row
from quiesce.participants.data_plane.row_index import (
    LoggedRow,
    RowIndex,
    RowsDamaged,
    read_with_sources,
)
from quiesce.storage.disk.appender import GroupCommit, in_own_thread
from quiesce.storage.parts.shared_log import (
    FOLDER,
    SEGMENT_BYTES,
    LogPosition,
    LogReader,
    LogWriter,
    Place,
    id_of,
    key_of_log,
    read_lines,
)
from quiesce.util.batching import batches_of_size
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger

_log = logger("quiesce.data_plane")

CLOSE_TIMEOUT_S = 5.0
MAX_COPIED_SEGMENTS = 8  # in one compaction, which delays a save
READ_ROWS = {TRAIN: 8, CAPTURE: 512}  # how many rows are parsed at once, which limits the memory


def _open_sink(writer: LogWriter, _server: str = "") -> LogSink:
    return LogSink(in_own_thread(writer.append))


class LogDataPlane:
    """A `DataPlane` whose rows other processes append to a log in `root`, through `writer`.

    Every read first indexes the new lines, and the last line of a key counts.

    Attributes:
        index: The rows. Only the event loop may use it.
        end: The last line that has been indexed.
        tail: What a restore needs of the log besides a snapshot (F14).
        root_key: The key of a signed root. Lines that it has not signed are ignored (F14.10).
    """

    def __init__(
        self,
        root: Path,
        segment_bytes: int = SEGMENT_BYTES,
        *,
        root_key: bytes | None = None,
    ) -> None:
        self.root_key = root_key
        name = secrets.token_hex(5)
        key = key_of_log(root_key, name)
        self.writer = LogWriter(root.absolute() / FOLDER, name, segment_bytes, key)
        self.reader = LogReader(self.writer)
        self.index = RowIndex()
        self.end = LogPosition(self.writer.name)
        self.tail = LiveTail()
        self._arrived = deque[tuple[str, LineHead, Place]]()
        self._sink_factory = partial(_open_sink, self.writer)
        self._sink = _open_sink(self.writer)
        self._follow = GroupCommit[None](in_own_thread(self._read_new))
        self._compacting: asyncio.Task[None] | None = None
        self._compacted_before = ""  # the newest segment when the last compaction began

    async def close(self) -> None:
        """Delete the log, unless its tail is needed. If the disk hangs, the next start does."""
        with contextlib.suppress(OSError):
            await asyncio.wait_for(self.catch_up(), CLOSE_TIMEOUT_S)
        if self._compacting is not None:
            self._compacting.cancel()
        close = partial(self.reader.close, deletes=self.tail.is_needless)
        with contextlib.suppress(OSError):
            await asyncio.wait_for(to_daemon(close), CLOSE_TIMEOUT_S)

    async def catch_up(self) -> None:
        """Index every line that was written before this call."""
        await self._follow(())
        while self._arrived:
            line_id, head, place = self._arrived.popleft()
            if head.partition not in (LEDGER, SHARED_STATE, FILES):
                self.index.add_line(line_id, head, place)
            self.tail.note_line(head, place)
            if not self._arrived:
                self.end = LogPosition.of(self.writer.name, line_id, place)
        if (newest := self.reader.newest) and newest.file.path != self._compacted_before:
            self._compacted_before = newest.file.path
            self.compact()

    def _read_new(self, _: object) -> None:
        self.reader.read_new(self._on_line)

    def _on_line(self, line_id: str, content: bytes, place: Place) -> None:
        self._arrived.append((line_id, head_of(content), place))

    def compact(self) -> asyncio.Task[None]:
        """Begin to copy the live lines out of segments that are damaged or mostly dead."""
        if self._compacting is None or self._compacting.done():
            self._compacting = asyncio.create_task(self._compact(), context=contextvars.Context())
        return self._compacting

    async def _compact(self) -> None:
        with contextlib.suppress(OSError):  # The lines stay where they are until the next time.
            await self._check_suspects()
            await self._move_lines()

    async def _check_suspects(self) -> None:
        for segment in list(self.index.segments):
            if segment.is_suspect and segment is not self.reader.newest:
                await to_daemon(self.reader.check, segment)
                if segment.is_damaged:
                    _log.warning(
                        "%s in %s no longer holds what was written. Its intact lines are copied. "
                        "Check that disk.",
                        segment.file.path,
                        self.writer.folder,
                    )

    async def _move_lines(self) -> None:
        for _ in range(MAX_COPIED_SEGMENTS):
            lines = self.index.lines_to_move(self.reader.newest, self.writer.segment_bytes)
            if not lines:
                return
            before = {line.id: line.place for line in lines}
            after = await to_daemon(self.reader.copy, before)
            for line in lines:
                if line.uses and line.place is before[line.id]:
                    self.index.move(line, after.get(line.id))

    async def find(self, partition: str, keys: Iterable[str]) -> list[LoggedRow]:
        """Return references to these rows. Raises KeyError if one is missing."""
        if keys := list(keys):
            await self.catch_up()
        try:
            return list(map(self.index.rows[partition].__getitem__, keys))
        except KeyError as error:
            raise KeyError(f"partition {partition!r} has no row {error.args[0]!r}") from None

    async def put_joined(
        self, key: str, calls: Sequence[LoggedRow], columns: PackedRow, tag: Tag
    ) -> None:
        """Store a training row of `columns`, to which a read adds the joined columns of `calls`."""
        check_packed(key, columns)
        line, _ = LineEncoder().encode(TRAIN, key, columns, tag, [call.id for call in calls])
        await self._sink.append([line])
        await self.catch_up()
        if id_of(line) not in self.index.live and all(call.uses for call in calls):
            raise OSError(errno.EIO, f"the disk has lost the row {key!r}", str(self.writer.folder))

    async def get_texts(self, partition: str, keys: Iterable[str], *names: str) -> list[Row]:
        """Return some text columns of rows, in any order.

        Damaged lines are left out, and so are the columns of joined calls.
        """
        places = {row.id: row.place for row in await self.find(partition, keys)}
        lines = read_lines(self.reader.open_segment, places)
        return await to_daemon(list, (texts_of(content, names) for _, content in lines))

    def encoded(self, calls: Collection[LoggedRow]) -> tuple[bytes, bytes]:
        """Return capture rows and their chunks as the archive stores them. It blocks."""
        lines = read_with_sources(self.reader.open_segment, calls)
        rows = b",".join([lines[call.id].row for call in calls])
        return b"[%b]" % rows, all_chunks(lines.values())

    async def journal_text(self, rows: Collection[LoggedRow]) -> str:
        """Return the JSON of exactly these lines, in any order. Raises `RowsDamaged`."""

        def read() -> str:
            lines = dict(read_lines(self.reader.open_segment, {it.id: it.place for it in rows}))
            if lost := [row.summary.key for row in rows if row.id not in lines]:
                raise RowsDamaged(lost)
            return b"\n".join([parse_line(line).row for line in lines.values()]).decode()

        return await to_daemon(read)

    def external_states(self) -> list[Any]:
        """Return the sandbox states outside the log that its live save points refer to."""
        rows = self.index.rows[JOURNAL].values()
        return [state for row in rows for state in row.tag.get(EXTERNAL, ())]

    async def append(self, lines: Sequence[bytes]) -> None:
        """Return once these results of `line_of` survive a kill."""
        await self._sink.append(lines)

    async def sync(self) -> None:
        """Return once the whole log survives a power cut."""
        await self._sink.sync()

    async def import_rows(
        self,
        partition: str,
        rows: Mapping[str, PackedRow],
        tag: Tag,
        encoders: defaultdict[str, LineEncoder],
    ) -> None:
        """Store rows, which share tokens with the rows of their runs that `encoders` have seen."""

        def encode() -> Iterator[bytes]:
            for key, row in rows.items():
                encoder = encoders[key.partition("/")[0]] if partition == CAPTURE else LineEncoder()
                line, on_written = encoder.encode(partition, key, row, tag)
                on_written()
                yield line

        for key, row in rows.items():
            check_packed(key, row)
        await self.import_lines(encode())

    async def import_lines(self, lines: Iterator[bytes]) -> None:
        """Append and index results of `line_of`. The iterator may block."""
        batches = batches_of_size(lines, len, self.writer.segment_bytes)
        while batch := await to_daemon(next, batches, None):
            await self._sink.append(batch)
        await self.catch_up()

    # -- DataPlane and PackedPlane ---------------------------------------------------------------

    async def put(self, key: str, row: Row) -> None:
        await self.put_rows(CAPTURE, {key: row}, {})

    async def put_rows(self, partition: str, rows: Mapping[str, Row], tag: Tag) -> None:
        for key, row in rows.items():
            check_row(key, row)
        await self.put_packed(partition, rows, tag)

    async def put_packed(self, partition: str, rows: Mapping[str, PackedRow], tag: Tag) -> None:
        if partition == TRAIN and len(rows) == 1:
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
            rows: list[PackedRow] = []
            damaged: list[str] = []
            count = READ_ROWS.get(partition, 1)
            for first in range(0, len(found), count):
                batch = found[first : first + count]
                try:
                    lines = read_with_sources(self.reader.open_segment, batch)
                except RowsDamaged as error:
                    damaged += error.keys
                else:
                    rows += decode_rows(lines, [row.id for row in batch])
            if damaged:
                raise RowsDamaged(damaged)
            return dict(zip(keys, rows, strict=True))

        return await to_daemon(read) if found else {}

    async def keys(self, partition: str) -> dict[str, dict[str, Any]]:
        await self.catch_up()
        return {key: row.tag for key, row in self.index.rows[partition].items()}

    async def half_born(self, partition: str) -> list[str]:  # noqa: ARG002
        return []

    async def clear(self, partition: str, keys: Iterable[str]) -> None:
        if keys := list(keys):
            await self.catch_up()
        for key in self.index.rows[partition].keys() & keys:
            self.index.pop(partition, key)
