"""Packed rows, and functions that store and read them in any data plane.

In a packed row, a list of numbers may be an `array` or `TokenSpans`. A user's data plane or sink
gets plain rows, unless its class also has the packed method. Packed rows and their values must
never be modified, because they are shared without a copy.
"""

from __future__ import annotations

import contextlib
import copy
from array import array
from collections.abc import Hashable, Iterable, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple, Protocol, cast

from quiesce.participants.data_plane.plane import (
    SCALAR_TYPES,
    CaptureSink,
    DataPlane,
    Row,
    Tag,
    check_columns,
)
from quiesce.participants.data_plane.tokens import (
    TOKEN_BYTES,
    TOKEN_TYPE,
    Chunk,
    PrefixTree,
    TokenSpans,
)

PackedRow = Mapping[str, Any]
PACKED_TYPES = (array, TokenSpans)
PROMPT, GENERATED = "prompt_token_ids", "token_ids"
MIN_PACKED = 16  # Shorter lists are smaller and faster as they are.

_VALID_TYPES = SCALAR_TYPES | set(PACKED_TYPES)
_IMMUTABLE_TYPES = SCALAR_TYPES | {TokenSpans}
_PLAIN_METHODS = ("put", "put_rows", "get_rows")


class SharedPrefix(NamedTuple):
    """A hint that a prompt begins with the tokens of an earlier call in the same history.

    Its first `length` ids match the prompt and generated ids of the capture row `key`.
    """

    key: str
    length: int


class PackedSink(Protocol):
    """A `CaptureSink` that also takes packed rows, which have compact arrays in place of lists."""

    async def put_capture(self, key: str, row: PackedRow, base: SharedPrefix | None) -> None:
        """Store one model call's token row, which has the full prompt.

        `base` is an optional hint that names an earlier call whose tokens the prompt begins with.
        """


class PackedPlane(PackedSink, Protocol):
    """A `DataPlane` that also handles packed rows, which have compact arrays in place of lists."""

    async def put_packed(self, partition: str, rows: Mapping[str, PackedRow], tag: Tag) -> None:
        """Store packed rows, like `put_rows`."""

    async def get_packed(self, partition: str, keys: Iterable[str]) -> dict[str, PackedRow]:
        """Return packed rows, like `get_rows`."""

    async def row_versions(self, partition: str) -> Mapping[str, Hashable]:
        """Return a value for each committed key, which changes whenever its row or tag does."""


def supports_packed(plane: object, method: str) -> bool:
    """Return whether the store's `method`, which takes arrays instead of lists, is safe to call.

    It is not if the store lacks it, or if a subclass overrides one of the list-based methods,
    because the inherited `method` would bypass that override.
    """
    for names in (getattr(plane, "__dict__", {}), *map(vars, type(plane).__mro__)):
        if method in names:
            return True
        if any(name in names for name in _PLAIN_METHODS):
            return False
    return False


async def put_capture(
    sink: CaptureSink, key: str, row: PackedRow, base: SharedPrefix | None = None
) -> None:
    """Store one model call's token row, as plain lists if the sink takes no packed rows."""
    if supports_packed(sink, "put_capture"):
        await cast("PackedSink", sink).put_capture(key, row, base)
    else:
        await sink.put(key, unpack_row(row))


async def put_packed(
    plane: DataPlane, partition: str, rows: Mapping[str, PackedRow], tag: Tag
) -> None:
    """Store rows that have compact arrays, converting those to lists if the store needs that."""
    if supports_packed(plane, "put_packed"):
        await cast("PackedPlane", plane).put_packed(partition, rows, tag)
    else:
        await plane.put_rows(partition, {key: unpack_row(row) for key, row in rows.items()}, tag)


async def get_packed(plane: DataPlane, partition: str, keys: Iterable[str]) -> dict[str, PackedRow]:
    """Return rows by key, with compact arrays if the store supports them, or else with lists."""
    if supports_packed(plane, "get_packed"):
        return await cast("PackedPlane", plane).get_packed(partition, keys)
    return dict(await plane.get_rows(partition, keys))


def chunks_of(row: PackedRow) -> list[Chunk]:
    """Return the shared blocks of token ids that the row's columns point to directly."""
    spans = [value.spans for value in row.values() if type(value) is TokenSpans]
    return list({span.chunk.id: span.chunk for column in spans for span in column}.values())


def check_packed(key: str, row: PackedRow) -> None:
    """Validate a row like `check_row`, but also accept compact arrays in place of lists."""
    check_columns(key, row, _VALID_TYPES)


def unpack_row(row: PackedRow) -> dict[str, Any]:
    """Return a copy of the row that has lists in place of its compact arrays."""
    return {name: unpack(value) for name, value in row.items()}


def unpack(value: Any) -> Any:
    """Return a compact array as a list, and a copy of any other value."""
    return value.tolist() if isinstance(value, PACKED_TYPES) else _copied(value)


def pack_row(row: Row, tree: PrefixTree) -> dict[str, Any]:
    """Return a copy of the row with compact arrays, sharing token prefixes through `tree`."""
    packed = with_packed_lists(row)
    tree.adopt(chunks_of(packed))
    return packed | _shared_tokens(packed, tree)


def with_packed_lists(row: Row) -> dict[str, Any]:
    """Return a copy of the row in which long lists are arrays, if that keeps their items' types."""
    return {
        name: value if type(value) in _IMMUTABLE_TYPES else _packed(value)
        for name, value in row.items()
    }


def _packed(value: Any) -> Any:
    """Return a copy of the value, as an array if it is a long list of only ints or only floats."""
    if type(value) is array:
        return value[:] if len(value) >= MIN_PACKED else value.tolist()
    if type(value) is list and len(value) >= MIN_PACKED:
        kinds = set(map(type, value))
        for code in (TOKEN_TYPE, "q") if kinds == {int} else "d" if kinds == {float} else ():
            try:
                return array(code, value)
            except OverflowError:
                continue
    return _copied(value)


def as_tokens(ids: Any) -> TokenSpans | None:
    """Convert token ids to their compact form, or return None if `ids` is anything else."""
    if type(ids) is TokenSpans:
        return ids
    parts = _split(ids, None)
    return PrefixTree().add(parts[0]) if parts else None


def concatenate(values: Sequence[Any]) -> Any:
    """Join lists or arrays of numbers, into a compact array if one of them is and all fit it."""
    # A short prompt is a list. Expanding the others for its sake would take quadratic memory.
    if any(type(value) is TokenSpans for value in values):
        spans = [tokens for tokens in map(as_tokens, values) if tokens is not None]
        if len(spans) == len(values):
            return TokenSpans.joined(spans)
    parts = [value.toarray() if type(value) is TokenSpans else value for value in values]
    codes = {part.typecode for part in parts if type(part) is array}
    kinds = {type(item) for part in parts if type(part) is not array for item in part}
    if len(codes) == 1 and kinds <= {float if "d" in codes else int}:
        joined: array[Any] = array(codes.pop())
        with contextlib.suppress(OverflowError):
            for part in parts:
                joined.extend(part)
            return joined
    return [item for part in parts for item in part]


def _copied(value: Any) -> Any:
    """Return a deep copy of the value, with shortcuts for immutable values and flat lists."""
    if type(value) in _IMMUTABLE_TYPES:
        return value
    if type(value) is list and (not value or type(value[0]) in SCALAR_TYPES):
        return value[:]
    return copy.deepcopy(value)


def _shared_tokens(row: PackedRow, tree: PrefixTree) -> dict[str, TokenSpans]:
    """Deduplicate the row's token ids in `tree`, and return their columns as references into it.

    The result is empty if the prompt is not an array of token ids.

    A prompt and its completion are stored as one sequence, because the next prompt usually begins
    with both. Pairing a completion with the wrong prompt only wastes space.
    """
    if type(row.get(PROMPT)) is not array:
        return {}
    if not (prompts := _split(row[PROMPT], row.get("prompt_lengths"))):
        return {}
    choices = _split(row.get(GENERATED), row.get("choice_lengths"))
    if not choices or len(prompts) not in (1, len(choices)):
        return {PROMPT: TokenSpans.joined([tree.add(prompt) for prompt in prompts])}
    heads, tails = [], []
    for number, choice in enumerate(choices):
        prompt = prompts[number % len(prompts)]
        sequence, length = tree.add(prompt + choice), len(prompt) // TOKEN_BYTES
        heads.append(sequence.between(0, length))
        tails.append(sequence.between(length, len(sequence)))
    return {PROMPT: TokenSpans.joined(heads[: len(prompts)]), GENERATED: TokenSpans.joined(tails)}


def _split(ids: Any, lengths: Any) -> list[bytes]:
    """Split token ids into byte strings of these lengths, or into one if they do not add up.

    The result is empty if the value does not hold token ids.
    """
    if type(ids) is list and all(type(token) is int and 0 <= token < 2**31 for token in ids):
        ids = array(TOKEN_TYPE, ids)
    if type(ids) is not array or ids.typecode != TOKEN_TYPE:
        return []
    counts = isinstance(lengths, Sequence) and all(type(n) is int and n >= 0 for n in lengths)
    if not (counts and sum(lengths) == len(ids)):
        return [ids.tobytes()]
    view = memoryview(ids)
    return [view[start:stop].tobytes() for start, stop in pairwise(accumulate(lengths, initial=0))]
