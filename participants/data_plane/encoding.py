"""Encodes packed columns and their token chunks as JSON values (specs/folder.md, F11)."""

from __future__ import annotations

import binascii
from array import array
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Literal

import msgspec

from quiesce.participants.data_plane.packed import PACKED_TYPES, PackedRow, chunks_of
from quiesce.participants.data_plane.tokens import TOKEN_TYPE, Chunk, ChunkSpan, TokenSpans


class _Numbers(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The saved form of an array of numbers, as `_encode_numbers` writes it."""

    type: Literal["i", "q", "d"]
    planes: list[int]
    data: bytes


class _Chunk(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The saved form of a block of token ids that rows share."""

    id: str
    parent: str | None
    start: int
    tokens: _Numbers


class _Columns(msgspec.Struct, array_like=True, gc=False):
    """A struct around the columns, because msgspec would analyze a bare type for every row."""

    by_name: dict[str, _Numbers | list[tuple[str, int, int]]]


def split_row(row: PackedRow) -> tuple[dict[str, Any], dict[str, Any]]:
    """Separate a row's compact number arrays from its other columns.

    Returns:
        A copy of the row with None in place of each array, and the arrays by column name.
    """
    packed = {name: value for name, value in row.items() if type(value) in PACKED_TYPES}
    return {**row, **dict.fromkeys(packed)}, packed


def encode_columns(columns: PackedRow) -> dict[str, Any]:
    """Encode a row's compact number arrays for a snapshot or an archive.

    Token ids become references to shared blocks (chunks), which the caller must store too.
    """
    return {
        name: [[chunk.id, start, stop] for chunk, start, stop in value.spans]
        if type(value) is TokenSpans
        else _encode_numbers(value.typecode, value.tobytes())
        for name, value in columns.items()
    }


def decode_columns(data: Any, chunks: Mapping[str, Chunk]) -> dict[str, Any]:
    """Rebuild a row's number arrays from saved data, given the blocks of token ids by id.

    Raises:
        ValueError: The data is invalid, or refers to an unknown block.
    """
    return {
        name: TokenSpans([_span(chunks, *span) for span in value])
        if isinstance(value, list)
        else _decode_numbers(value)
        for name, value in msgspec.convert([data], _Columns).by_name.items()
    }


def collect_chunks(row: PackedRow, chunks: dict[str, Chunk]) -> None:
    """Add the blocks of token ids that the row uses, and their ancestors, to `chunks`."""
    for last in chunks_of(row):
        chunk: Chunk | None = last
        while chunk is not None and chunk.id not in chunks:
            chunks[chunk.id], chunk = chunk, chunk.parent


def encode_chunk(chunk: Chunk) -> dict[str, Any]:
    """Return a chunk of token ids as a JSON record, which refers to its parent by id."""
    return {
        "id": chunk.id,
        "parent": chunk.parent.id if chunk.parent else None,
        "start": chunk.start,
        "tokens": _encode_numbers(TOKEN_TYPE, chunk.data),
    }


def decode_chunks(records: Iterable[Any]) -> dict[str, Chunk]:
    """Parse saved blocks of token ids, and return them by id. Raises ValueError."""
    chunks: dict[str, Chunk] = {}
    for saved in _parents_first(records):
        parent = None if saved.parent is None else _get_chunk(chunks, saved.parent)
        fits = parent.start < saved.start <= parent.stop if parent else saved.start == 0
        chunk = Chunk(parent, saved.start, _decode_numbers(saved.tokens).tobytes())
        if not fits or chunk.id != saved.id:
            raise ValueError(
                f"token chunk {saved.id!r:.40} is damaged: its content does not match its id, or "
                "its start does not fit its parent chunk"
            )
        chunks[chunk.id] = chunk
    return chunks


def _parents_first(records: Iterable[Any]) -> Iterator[_Chunk]:
    """Parse saved chunks, and yield them so that each comes after its parent."""
    saved = [msgspec.convert(record, _Chunk) for record in records]
    saved.sort(key=lambda chunk: chunk.start, reverse=True)
    while saved:
        yield saved.pop()  # This frees each one as soon as it is decoded.


def _get_chunk(chunks: Mapping[str, Chunk], chunk_id: str) -> Chunk:
    """Return the block of token ids with this id, or raise ValueError if it is missing."""
    if chunk_id not in chunks:
        raise ValueError(f"token chunk {chunk_id!r:.40} is missing")
    return chunks[chunk_id]


def _span(chunks: Mapping[str, Chunk], chunk_id: str, start: int, stop: int) -> ChunkSpan:
    """Return a range of a chunk's tokens. Raise ValueError if the chunk or range is invalid."""
    chunk = _get_chunk(chunks, chunk_id)
    if not 0 <= start < stop <= chunk.stop:
        raise ValueError(
            f"the range {start} to {stop} is empty or outside of token chunk {chunk_id}"
        )
    return ChunkSpan(chunk, start, stop)


def _encode_numbers(typecode: str, data: bytes) -> dict[str, Any]:
    """Encode the bytes of a number array as compact JSON data.

    The bytes are regrouped into "planes": every number's first byte, then every number's second
    byte, and so on. All-zero planes are omitted, so a token id takes three bytes, and a logprob
    that was a float32 takes five.
    """
    size = array(typecode).itemsize
    zeros = bytes(len(data) // size)
    planes = {at: plane for at in range(size) if (plane := data[at::size]) != zeros} or {0: zeros}
    text = binascii.b2a_base64(b"".join(planes.values()), newline=False).decode()
    return {"type": typecode, "planes": list(planes), "data": text}


def _decode_numbers(saved: _Numbers) -> array[Any]:
    """Rebuild an array from the output of `_encode_numbers`, or raise ValueError."""
    numbers: array[Any] = array(saved.type)
    size, planes = numbers.itemsize, saved.planes
    if not planes or len(saved.data) % len(planes) or not 0 <= min(planes) <= max(planes) < size:
        raise ValueError(
            f"a packed array is corrupt ({len(saved.data)} bytes for byte planes {planes!r:.40})"
        )
    count = len(saved.data) // len(planes)
    data = bytearray(count * size)
    for number, at in enumerate(planes):
        data[at::size] = saved.data[number * count : (number + 1) * count]
    numbers.frombytes(data)
    return numbers
