"""The form of rows in the row log, and of the index that a snapshot has for them (F12).

A line has three fields, with tabs between them: a head, the row, and the token chunks that no
earlier line of its rollout has. The last two have the form that the archive gives them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from quiesce.participants.data_plane import encoding
from quiesce.participants.data_plane.joining import join_calls, with_current_columns
from quiesce.participants.data_plane.packed import (
    GENERATED,
    PackedRow,
    chunks_of,
    pack_row,
    with_packed_lists,
)
from quiesce.participants.data_plane.plane import CAPTURE, Tag
from quiesce.participants.data_plane.tokens import Chunk, PrefixTree
from quiesce.participants.rollouts.trained_models import model_of
from quiesce.storage.format.jsontext import loads
from quiesce.storage.parts.shared_log import OpenSegment, Position, read_lines

_dumps = json.JSONEncoder(separators=(",", ":")).encode


class RowSummary(msgspec.Struct, array_like=True, gc=False):
    """What the trainer knows of a row without reading it.

    Attributes:
        tag: Its tag, as JSON.
        needs: The segments of all earlier lines that it is built from.
        tokens: How many generated tokens its own line has.
        model: For a model call, the name of its model, as JSON.
    """

    key: str
    tag: str
    needs: tuple[str, ...]
    tokens: int
    has_images: bool
    model: str


class LineHead(msgspec.Struct, array_like=True, gc=False):
    """The first field of a line.

    Attributes:
        bases: The lines with the chunks that its tokens continue.
        calls: For a training row, the lines of the model calls whose columns it also has.
    """

    partition: str
    summary: RowSummary
    bases: list[Position]
    calls: Sequence[Position]


class IndexRecord(msgspec.Struct, array_like=True, gc=False):
    """A snapshot's record of one row."""

    summary: RowSummary
    position: Position


class _Line(NamedTuple):
    head: LineHead
    row: bytes
    chunks: bytes


class _LoggedChunk(NamedTuple):
    chunk: Chunk  # The prefix tree holds it only weakly.
    position: Position
    needs: frozenset[str]


_decode_head = msgspec.json.Decoder(LineHead).decode


def index_name(partition: str) -> str:
    return f"{partition}_positions"


def head_of(line: bytes) -> LineHead:
    return _decode_head(line[: line.index(b"\t")])


class LineEncoder:
    """Encodes rows that are deleted together, as a rollout's are, so that they share tokens."""

    def __init__(self) -> None:
        self._tree = PrefixTree()
        self._logged: dict[str, _LoggedChunk] = {}

    def encode(
        self,
        partition: str,
        key: str,
        row: PackedRow,
        tag: Tag,
        calls: Sequence[IndexRecord] = (),
    ) -> tuple[bytes, Callable[[Position], None]]:
        """Return the row's line, and a function to call with its position once it is written."""
        columns, packed = encoding.split_row(pack_row(row, self._tree))
        new: dict[str, Chunk] = {}
        bases: dict[Position, frozenset[str]] = {}
        for last in chunks_of(packed):
            chunk: Chunk | None = last
            while chunk is not None and chunk.id not in new:
                if (logged := self._logged.get(chunk.id)) is not None:
                    bases[logged.position] = logged.needs
                    break
                new[chunk.id] = chunk
                chunk = chunk.parent
        needs = frozenset(call.position.segment for call in calls).union(
            *bases.values(), *(call.summary.needs for call in calls)
        )
        ids = row.get(GENERATED)
        tokens = len(ids) if isinstance(ids, Sequence) else 0
        summary = RowSummary(
            key=key,
            tag=_dumps(dict(tag)),
            needs=tuple(sorted(needs)),
            tokens=tokens,
            has_images=bool(row.get("image_ids")),
            model=_dumps(model_of(row)) if partition == CAPTURE else "",
        )
        head = LineHead(partition, summary, list(bases), [call.position for call in calls])
        record = {"key": key, "columns": columns, "packed": encoding.encode_columns(packed)}
        chunks = msgspec.json.encode(list(map(encoding.encode_chunk, new.values())))[1:-1]

        def on_written(position: Position) -> None:
            segments = needs | {position.segment}
            for name, written in new.items():
                self._logged[name] = _LoggedChunk(written, position, segments)

        return b"\t".join([msgspec.json.encode(head), _dumps(record).encode(), chunks]), on_written


def read_rows(open_segment: OpenSegment, positions: Collection[Position]) -> list[PackedRow]:
    """Return the rows at these positions. Raises OSError or ValueError if one is damaged."""
    lines = _with_sources(open_segment, positions)
    chunks = encoding.decode_chunks(loads(_all_chunks(lines.values())))

    def own_columns(position: Position) -> dict[str, Any]:
        record = loads(lines[position].row)
        return {**record["columns"], **encoding.decode_columns(record["packed"], chunks)}

    def row(position: Position) -> PackedRow:
        head = lines[position].head
        calls = [with_current_columns(own_columns(call)) for call in head.calls]
        return with_packed_lists(join_calls(calls, head.summary.key)) | own_columns(position)

    return list(map(row, positions))


def read_texts(
    open_segment: OpenSegment, positions: Iterable[Position], names: Collection[str]
) -> Iterator[dict[str, str]]:
    """Yield these text columns of each line, in any order, without reading any other line."""
    for _, content in read_lines(open_segment, positions):
        columns = loads(content.split(b"\t")[1])["columns"]
        yield {name: columns[name] for name in names if name in columns}


def read_encoded(open_segment: OpenSegment, positions: Collection[Position]) -> tuple[bytes, bytes]:
    """Return these capture rows and their chunks as two JSON lists, without parsing them."""
    lines = _with_sources(open_segment, positions)
    rows = b",".join([lines[position].row for position in positions])
    return b"[%b]" % rows, _all_chunks(lines.values())


def _all_chunks(lines: Iterable[_Line]) -> bytes:
    return b"[%b]" % b",".join([line.chunks for line in lines if line.chunks])


def _with_sources(
    open_segment: OpenSegment, positions: Iterable[Position]
) -> dict[Position, _Line]:
    """Read these lines, and all that they are built from."""
    lines: dict[Position, _Line] = {}
    while wanted := [position for position in dict.fromkeys(positions) if position not in lines]:
        positions = []
        for position, content in read_lines(open_segment, wanted):
            first, _, rest = content.partition(b"\t")
            row, _, chunks = rest.partition(b"\t")
            head = _decode_head(first)
            lines[position] = _Line(head, row, chunks)
            positions += [*head.calls, *head.bases]
    return lines
