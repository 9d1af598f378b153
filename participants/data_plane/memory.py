"""A data plane in memory, for jobs on one machine and for tests.

A test can inject a fault into one call with `lose_next_tag` or `fail`. The attribute `pause` is
awaited before every call, which makes a slow plane without a clock.
"""

from __future__ import annotations

import asyncio
import copy
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping
from typing import Any

from attrs import frozen

from quiesce.participants.data_plane.packed import (
    PackedRow,
    SharedPrefix,
    check_packed,
    pack_row,
    unpack_row,
)
from quiesce.participants.data_plane.plane import CAPTURE, Row, Tag, check_row
from quiesce.participants.data_plane.tokens import PrefixTree


@frozen
class _Stored:
    """A row and its metadata tag."""

    row: PackedRow
    tag: dict[str, Any] | None  # None until the row is committed


class _Partition(dict[str, _Stored]):
    """Rows by key.

    Attributes:
        versions: The version of each committed row. They are in a separate dict for speed, because
            each cut copies them twice.
    """

    def __init__(self) -> None:
        self.versions: dict[str, object] = {}

    def put(self, key: str, entry: _Stored) -> None:
        """Store a row. If it has a tag, which marks it as committed, give it a new version."""
        self[key], self.versions[key] = entry, object()
        if entry.tag is None:
            del self.versions[key]

    def delete(self, key: str) -> None:
        """Remove a row and its version. A missing key is ignored."""
        self.pop(key, None)
        self.versions.pop(key, None)


class MemoryDataPlane:
    """A `DataPlane` in this process's memory. Rows are copied when they are stored and read.

    It keeps numbers as packed arrays, and token ids that rows have in common only once.
    """

    def __init__(self) -> None:
        self._partitions = defaultdict[str, _Partition](_Partition)
        self._tokens = PrefixTree()
        self.calls = 0
        self.pause: Callable[[], Awaitable[None]] | None = None
        self._fail_at = 0
        self._error: Exception = OSError("the data plane failed")
        self._lose_tag = False

    def clone(self) -> MemoryDataPlane:
        """Return a plane with the current rows. It is fast, because stored rows are immutable."""
        plane = MemoryDataPlane()
        for name, partition in self._partitions.items():
            plane._partitions[name].update(partition)
            plane._partitions[name].versions = partition.versions.copy()
        return plane

    # -- faults --------------------------------------------------------------------------------

    def lose_next_tag(self) -> None:
        """For tests, make the next put store its rows without a tag and raise OSError."""
        self._lose_tag = True

    def fail(self, nth: int = 1, error: Exception | None = None) -> None:
        """For tests, make the nth call from now raise `error`, by default an OSError."""
        self._fail_at = self.calls + nth
        self._error = error or OSError("the data plane failed")

    # -- DataPlane -----------------------------------------------------------------------------

    async def put(self, key: str, row: Row) -> None:
        """Store the token row of one model call."""
        await self.put_rows(CAPTURE, {key: row}, {})

    async def put_rows(self, partition: str, rows: Mapping[str, Row], tag: Tag) -> None:
        """Validate these rows, and store a copy of each with `tag` as its metadata."""
        for key, row in rows.items():
            check_row(key, row)
        await self._put(partition, rows, tag)

    async def get_rows(self, partition: str, keys: Iterable[str]) -> dict[str, dict[str, Any]]:
        """Return copies of these rows by key. Raise KeyError if one is missing."""
        return {key: unpack_row(row) for key, row in (await self._get(partition, keys)).items()}

    async def keys(self, partition: str) -> dict[str, dict[str, Any]]:
        """Return the committed keys, each with a copy of its tag."""
        stored = await self._begin_call(partition)
        return {
            key: copy.deepcopy(entry.tag) if entry.tag else {}
            for key, entry in stored.items()
            if entry.tag is not None
        }

    async def half_born(self, partition: str) -> list[str]:
        """Return the keys of the rows whose writer died before committing them."""
        stored = await self._begin_call(partition)
        return (
            [] if len(stored) == len(stored.versions) else sorted(stored.keys() - stored.versions)
        )

    async def clear(self, partition: str, keys: Iterable[str]) -> None:
        """Delete these rows. A missing key is ignored."""
        stored = await self._begin_call(partition)
        for key in keys:
            stored.delete(key)

    # -- PackedPlane ---------------------------------------------------------------------------

    async def put_capture(self, key: str, row: PackedRow, base: SharedPrefix | None) -> None:  # noqa: ARG002
        """Store one model call's token row like `put`, but accept compact arrays for lists."""
        await self.put_packed(CAPTURE, {key: row}, {})

    async def put_packed(self, partition: str, rows: Mapping[str, PackedRow], tag: Tag) -> None:
        """Store rows like `put_rows`, but accept compact arrays in place of lists."""
        for key, row in rows.items():
            check_packed(key, row)
        await self._put(partition, rows, tag)

    async def get_packed(self, partition: str, keys: Iterable[str]) -> dict[str, PackedRow]:
        """Return rows like `get_rows`, but with compact arrays and uncopied. Do not modify them."""
        return await self._get(partition, keys)

    async def row_versions(self, partition: str) -> Mapping[str, Hashable]:
        """Return a value for each committed key, which changes whenever its row or tag does."""
        return self._partitions[partition].versions.copy()

    async def _put(self, partition: str, rows: Mapping[str, PackedRow], tag: Tag) -> None:
        """Store packed copies of validated rows, each with this tag."""
        stored = await self._begin_call(partition)
        mark = None if self._lose_tag else copy.deepcopy(dict(tag))
        for key, row in rows.items():
            stored.put(key, _Stored(pack_row(row, self._tokens), mark))
        if self._lose_tag:
            self._lose_tag = False
            raise OSError(
                f"the writer of {sorted(rows)} in {partition!r} died before the tag that commits "
                "them was written (simulated by lose_next_tag)"
            )

    async def _get(self, partition: str, keys: Iterable[str]) -> dict[str, PackedRow]:
        """Return the stored rows, not copies. Raise KeyError if one is missing or uncommitted."""
        stored = await self._begin_call(partition)
        result = {}
        for key in keys:
            if key not in stored or stored[key].tag is None:
                raise KeyError(f"partition {partition!r} has no row {key!r}")
            result[key] = stored[key].row
        return result

    async def _begin_call(self, partition: str) -> _Partition:
        """Count a call, apply any injected delay or fault, and return the partition."""
        # Let other tasks run, as a remote plane would, so that races in callers stay visible.
        await (asyncio.sleep(0) if self.pause is None else self.pause())
        self.calls += 1
        if self.calls == self._fail_at:
            raise self._error
        return self._partitions[partition]
