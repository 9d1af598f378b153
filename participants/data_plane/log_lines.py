"""The form of rows in the row log (F12).

A line has three fields, with tabs between them: a head, the row, and the token chunks that no
earlier line of its rollout has. The last two have the form that the archive gives them.

A job also logs its journals, its sessions and its ledger, as JSON in place of a row (F14).
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from quiesce.models.trained_models import model_of
from quiesce.participants.data_plane import encoding
from quiesce.participants.data_plane.joining import join_calls
from quiesce.participants.data_plane.packed import (
    GENERATED,
    PackedRow,
    chunks_of,
    pack_row,
    with_packed_lists,
)
from quiesce.participants.data_plane.plane import CAPTURE, Tag
from quiesce.participants.data_plane.tokens import Chunk, PrefixTree
from quiesce.storage.parts.shared_log import id_of, line_of
from quiesce.storage.upgrade import upgraded
from quiesce.util.jsontext import loads

JOURNAL = "journal"  # Each line continues its base, and the key names a run.
LEDGER = "ledger"  # These lines are not indexed, because only a restore reads them.
SHARED_STATE = "shared"  # Nor are these, whose key is a rollout that uses shared state, or "".
FILES = "files"  # Nor are these, with what `quiesce run` has appended to the file in their key.
EXTERNAL = "external"  # In a journal line's tag, the sandbox states that it keeps from deletion.
SENT = "sent"  # In a journal line's tag, how many model calls its rollout has sent.

_dumps = json.JSONEncoder(separators=(",", ":")).encode


class RowSummary(msgspec.Struct, array_like=True, gc=False):
    """What the trainer knows of a row without reading it.

    Attributes:
        tag: Its tag, as JSON.
        tokens: How many generated tokens its own line has.
        model: For a model call, the name of its model, as JSON.
    """

    key: str
    tag: str
    tokens: int
    has_images: bool
    model: str


class LineHead(msgspec.Struct, array_like=True, gc=False):
    """The first field of a line.

    Attributes:
        bases: The ids of the lines with the chunks that its tokens continue.
        calls: For a training row, those of the model calls whose columns it also has.
    """

    partition: str
    summary: RowSummary
    bases: list[str]
    calls: Sequence[str]

    @property
    def sources(self) -> list[str]:
        return [*self.calls, *self.bases]


class ParsedLine(NamedTuple):
    """What is needed of a line to build rows."""

    key: str
    calls: Sequence[str]
    row: bytes
    chunks: bytes


class _LoggedChunk(NamedTuple):
    chunk: Chunk  # The prefix tree holds it only weakly.
    line_id: str


_decode_head = msgspec.json.Decoder(LineHead).decode


def index_name(partition: str) -> str:
    return f"{partition}_lines"


def head_of(line: bytes) -> LineHead:
    return _decode_head(line[: line.index(b"\t")])


def json_line(
    partition: str, key: str, data: bytes, bases: Sequence[str] = (), tag: Tag | None = None
) -> bytes:
    """Return a line that has this JSON in place of a row. The trainer reads only its `tag`."""
    head = LineHead(partition, RowSummary(key, _dumps(tag or {}), 0, False, ""), list(bases), ())
    return line_of(b"%b\t%b\t" % (msgspec.json.encode(head), data))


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
        calls: Sequence[str] = (),
    ) -> tuple[bytes, Callable[[], None]]:
        """Return the row's line, and a function to call once later lines may refer to it."""
        columns, packed = encoding.split_row(pack_row(row, self._tree))
        new: dict[str, Chunk] = {}
        bases: dict[str, None] = {}
        for last in chunks_of(packed):
            chunk: Chunk | None = last
            while chunk is not None and chunk.id not in new:
                if (logged := self._logged.get(chunk.id)) is not None:
                    bases[logged.line_id] = None
                    break
                new[chunk.id] = chunk
                chunk = chunk.parent
        ids = row.get(GENERATED)
        tokens = len(ids) if isinstance(ids, Sequence) else 0
        summary = RowSummary(
            key=key,
            tag=_dumps(dict(tag)),
            tokens=tokens,
            has_images=bool(row.get("image_ids")),
            model=_dumps(model_of(upgraded("token row", row))) if partition == CAPTURE else "",
        )
        head = LineHead(partition, summary, list(bases), calls)
        record = {"key": key, "columns": columns, "packed": encoding.encode_columns(packed)}
        chunks = msgspec.json.encode(list(map(encoding.encode_chunk, new.values())))[1:-1]
        line = line_of(b"\t".join([msgspec.json.encode(head), _dumps(record).encode(), chunks]))

        def on_written() -> None:
            for name, written in new.items():
                self._logged[name] = _LoggedChunk(written, id_of(line))

        return line, on_written


def parse_line(content: bytes) -> ParsedLine:
    first, _, rest = content.partition(b"\t")
    row, _, chunks = rest.partition(b"\t")
    head = _decode_head(first)
    return ParsedLine(head.summary.key, head.calls, row, chunks)


def decode_rows(lines: Mapping[str, ParsedLine], ids: Iterable[str]) -> list[PackedRow]:
    """Return the rows with these ids. `lines` has them and all their sources."""
    chunks = encoding.decode_chunks(loads(all_chunks(lines.values())))

    def own_columns(line: ParsedLine) -> dict[str, Any]:
        record = loads(line.row)
        return {**record["columns"], **encoding.decode_columns(record["packed"], chunks)}

    def row(line: ParsedLine) -> PackedRow:
        calls = [upgraded("token row", own_columns(lines[call])) for call in line.calls]
        return with_packed_lists(join_calls(calls, line.key)) | own_columns(line)

    return [row(lines[line_id]) for line_id in ids]


def texts_of(content: bytes, names: Collection[str]) -> dict[str, str]:
    """Return these text columns of a line, which needs no other line."""
    columns = loads(parse_line(content).row)["columns"]
    return {name: columns[name] for name in names if name in columns}


def all_chunks(lines: Iterable[ParsedLine]) -> bytes:
    """Return the chunks of these lines as a JSON list, without parsing them."""
    return b"[%b]" % b",".join([line.chunks for line in lines if line.chunks])
