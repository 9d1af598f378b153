"""The protocols that a data plane implements, and the validation of its rows.

Training rows are in the partition `train`, keyed by rollout, so that a repeated put overwrites the
row. Token-capture rows are in `capture`, under the key `<capture key>/<model call>`.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from itertools import islice, repeat
from typing import Any, Protocol

TRAIN = "train"
"""The partition of training rows, one for each finished rollout."""
CAPTURE = "capture"
"""The partition of token-capture rows, one for each model call."""
BATCH_ROWS = 512  # Rows per call. It limits memory use, and the work lost when a call fails.
MAX_DIMENSIONS = 64  # per column, which is the limit for tensors
_LIST_TYPES = list, tuple
_NUMBER_TYPES = frozenset({int, float, bool})
SCALAR_TYPES = _NUMBER_TYPES | {str}
# A capture row's key is `<wire.capture_key>/<model call>`, as in `p7_g2/call-0` or
# `p7_g2-a1/call-4`.
_CAPTURE = re.compile(r"(?P<rollout>.+?)(-a[0-9]+)?/[^/]+")

# Rows are plain data, so that a policy server needs no tensor library to capture a call.
Row = Mapping[str, Any]
"""A row maps each column's name to a number, a list of numbers, or a text."""
Tag = Mapping[str, Any]


class CaptureSink(Protocol):
    """A store for the token ids and logprobs of model calls, with one row for each call."""

    async def put(self, key: str, row: Row) -> None:
        """Store one model call's token row. It must be readable by the time this returns."""


class Barrier(Protocol):
    """A lock for many writers (mutations) or one snapshot (a cut), such as `AsyncBarrier`."""

    def mutation(self, kind: str) -> AbstractAsyncContextManager[None]:
        """Return a context for one change, during which no snapshot is taken. `kind` labels it."""

    def cut(self) -> AbstractAsyncContextManager[None]:
        """Return a context that blocks all changes while a snapshot is taken. It cannot nest."""

    @property
    def mutations(self) -> int:
        """How many mutations have begun, which shows whether anything has changed."""


class DataPlane(CaptureSink, Protocol):
    """Stores rows by partition and key. A row is committed once it has its tag (metadata).

    Every method raises OSError or TimeoutError if I/O fails.
    """

    async def put_rows(self, partition: str, rows: Mapping[str, Row], tag: Tag) -> None:
        """Store rows by key, and commit each with this tag.

        Raises:
            ValueError: A row is invalid. The message names its key and column.
        """

    async def get_rows(self, partition: str, keys: Iterable[str]) -> dict[str, dict[str, Any]]:
        """Return these rows by key.

        Raises:
            KeyError: A row is missing. The message names its partition and key.
        """

    async def keys(self, partition: str) -> dict[str, dict[str, Any]]:
        """Return the committed keys, each with its tag."""

    async def half_born(self, partition: str) -> list[str]:
        """Return the keys that have no tag because their writer died before committing them."""

    async def clear(self, partition: str, keys: Iterable[str]) -> None:
        """Delete these rows. A missing key is not an error."""


def check_row(key: str, row: Row) -> None:
    """Validate a row before any of it is written.

    Raises:
        ValueError: The key is not a non-empty text, the row has no columns, or a value is not a
            number, a list of numbers or a text.
    """
    check_columns(key, row, SCALAR_TYPES)


def check_columns(key: str, row: Row, valid_types: Container[type]) -> None:
    """Validate a row like `check_row`, but accept values of `valid_types` without inspection."""
    if not isinstance(key, str) or not key:
        raise ValueError(f"a row's key must be a non-empty string, not {key!r}")
    if not row:
        raise ValueError(f"row {key!r} has no columns. Give it at least one")
    for column, value in row.items():
        if not isinstance(column, str) or not (type(value) in valid_types or is_value(value)):
            raise ValueError(
                f"row {key!r}, column {column!r}: expected a list of numbers, a number or a text, "
                f"got {type(value).__name__}"
            )


def is_value(value: Any, dimensions: int = MAX_DIMENSIONS) -> bool:
    """Return whether this is a scalar, or a list of numbers that may be nested."""
    if not isinstance(value, _LIST_TYPES):
        return type(value) in SCALAR_TYPES
    if _NUMBER_TYPES.issuperset(map(type, value)):
        return True
    kinds = set(map(type, value))
    # Lists of lists, such as top-k logprobs, must be rectangular like tensors.
    rectangular = kinds <= {list, tuple} and len(set(map(len, value))) == 1
    return rectangular and dimensions > 1 and all(map(is_value, value, repeat(dimensions - 1)))


def batches(keys: Iterable[str]) -> Iterator[list[str]]:
    """Yield the keys in lists of at most `BATCH_ROWS`."""
    rest = iter(keys)
    while batch := list(islice(rest, BATCH_ROWS)):
        yield batch


def owner_of(capture_row: str) -> str:
    """Return the rollout id in a key such as `p7_g2/call-0`, or "" for any other key."""
    match = _CAPTURE.fullmatch(capture_row)
    return match["rollout"] if match else ""
