"""The binary form of a capture row: a line of JSON, and then the bytes of its arrays."""

from __future__ import annotations

import hashlib
import json
import math
import sys
from array import array
from collections.abc import Iterator
from typing import Any, Literal

from attrs import asdict, frozen

from quiesce.participants.data_plane.packed import (
    GENERATED,
    PROMPT,
    PackedRow,
    SharedPrefix,
    unpack,
)
from quiesce.participants.data_plane.tokens import TOKEN_BYTES, TOKEN_TYPE, TokenSpans
from quiesce.participants.gym.servers.http.asgi import message_of

# A receiver with another byte order rejects this type, and is then sent JSON instead.
CONTENT_TYPE = f"application/x-quiesce-row-{sys.byteorder}-endian"
_TYPECODES = ("i", "q", "d")


@frozen
class Prefix:
    """The ids that were left out of a prompt, because the capture row `key` begins with them."""

    key: str
    length: int
    sha256: str


@frozen
class _Array:
    column: str
    typecode: Literal["i", "q", "d"]
    size_bytes: int


@frozen
class _Head:
    """The line of JSON. `row` has null in place of each array, to preserve the column order."""

    key: str
    row: dict[str, Any]
    arrays: tuple[_Array, ...]
    prefix: Prefix | None


def encode(key: str, row: PackedRow, base: SharedPrefix | None) -> bytes:
    """Encode the row, omitting the ids that its prompt shares with `base`."""
    arrays, prefix = dict(_arrays_in(row)), None
    if base is not None and PROMPT in arrays and arrays[PROMPT].typecode == TOKEN_TYPE:
        digest = hashlib.sha256(memoryview(arrays[PROMPT])[: base.length]).hexdigest()
        prefix, arrays[PROMPT] = Prefix(*base, digest), arrays[PROMPT][base.length :]
    head = _Head(
        key,
        {name: None if name in arrays else unpack(value) for name, value in row.items()},
        tuple(_Array(name, it.typecode, len(it) * it.itemsize) for name, it in arrays.items()),
        prefix,
    )
    line = json.dumps(head, default=lambda part: asdict(part, recurse=False), allow_nan=False)
    return b"".join([line.encode(), b"\n", *arrays.values()])


def _arrays_in(row: PackedRow) -> Iterator[tuple[str, Any]]:
    """Yield the name and array of each column that can be sent as raw bytes."""
    for name, value in row.items():
        if isinstance(value, TokenSpans):
            yield name, value.toarray()
        elif isinstance(value, array) and value.typecode in _TYPECODES:
            yield name, value


def decode(body: bytes) -> tuple[str, dict[str, Any], Prefix | None]:
    """Return the key, the row and its prompt's omitted prefix. Raises Refused or ValueError."""
    line, _, data = body.partition(b"\n")
    head, start = message_of(_Head, line, "not a capture row"), 0
    sizes = [part.size_bytes for part in head.arrays]
    if sum(sizes) != len(data) or min(sizes, default=0) < 0:
        raise ValueError(f"the sizes of its arrays do not add up to {len(data)} bytes")
    for part in head.arrays:
        numbers = array(part.typecode, data[start : start + part.size_bytes])
        if part.typecode == "d" and not all(map(math.isfinite, numbers)):
            raise ValueError(f"column {part.column!r} has a number that is not finite")
        head.row[part.column], start = numbers, start + part.size_bytes
    return head.key, head.row, head.prefix


def completed(row: PackedRow, prefix: Prefix, base: PackedRow) -> PackedRow | None:
    """Return the row with its whole prompt, or None if `base` does not begin with the prefix."""
    try:
        known = _token_bytes(base[PROMPT]) + _token_bytes(base.get(GENERATED, ()))
        shared, rest = known[: prefix.length * TOKEN_BYTES], _token_bytes(row[PROMPT])
    except (KeyError, TypeError, OverflowError):  # These rows have no token ids.
        return None
    if len(shared) != prefix.length * TOKEN_BYTES:
        return None
    if hashlib.sha256(shared).hexdigest() != prefix.sha256:
        return None
    return {**row, PROMPT: array(TOKEN_TYPE, shared + rest)}


def _token_bytes(ids: Any) -> bytes:
    return (ids if isinstance(ids, TokenSpans) else array(TOKEN_TYPE, ids)).tobytes()
