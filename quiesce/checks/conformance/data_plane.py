"""The conformance suites for a `DataPlane` and a `CaptureSink` (`quiesce.testing`)."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from quiesce.checks.conformance.plugin import in_loop
from quiesce.participants.data_plane.plane import (
    BATCH_ROWS,
    CAPTURE,
    TRAIN,
    CaptureSink,
    DataPlane,
    Row,
)

ROW = {
    "token_ids": [5, 6, 7],
    "logprobs": [-0.1, -2.0, -math.inf],
    "policy_version": 3,
    "name": "ä",
}
LIMIT_S = 60.0


class CaptureSinkConformance:
    """A pytest suite that checks a `CaptureSink`. Subclass it and implement `make` and `read`."""

    async def make(self) -> CaptureSink:
        """Return a sink that writes to an empty destination."""
        raise NotImplementedError

    async def read(self, sink: Any) -> dict[str, Row]:
        """Return every row that another process would see now, by key."""
        raise NotImplementedError

    def run(self, main: Callable[[Any], Awaitable[None]]) -> None:
        """Run `main` on a new sink, within a time limit."""

        async def run_test() -> None:
            """Run the test on a new sink, within the time limit."""
            async with asyncio.timeout(LIMIT_S):
                await main(await self.make())

        asyncio.run(run_test())

    @in_loop
    async def test_a_row_is_there_when_put_returns(self, sink: CaptureSink) -> None:
        """Check that a row is visible when `put` returns.

        The model's response is sent right after that, so a row written later could be lost.
        """
        for number in range(3):
            key = f"p0_g0/call-{number}"
            await sink.put(key, ROW)
            assert (await self.read(sink))[key] == ROW

    @in_loop
    async def test_a_repeated_put_changes_nothing(self, sink: CaptureSink) -> None:
        """Check that writing the same row twice stores it once."""
        await sink.put("p0_g0/call-0", ROW)
        await sink.put("p0_g0/call-0", ROW)
        assert await self.read(sink) == {"p0_g0/call-0": ROW}

    @in_loop
    async def test_concurrent_puts_lose_nothing(self, sink: CaptureSink) -> None:
        """Check that all of 20 rows written concurrently are stored."""
        await asyncio.gather(*(sink.put(f"p{n}/call-0", ROW) for n in range(20)))
        assert len(await self.read(sink)) == 20

    @in_loop
    async def test_what_is_no_row_is_refused_by_name(self, sink: CaptureSink) -> None:
        """Check that an invalid row raises a ValueError that names its key."""
        with pytest.raises(ValueError, match="'bad'"):
            await sink.put("bad", {"x": {"a": 1}})
        assert await self.read(sink) == {}


class DataPlaneConformance:
    """A pytest suite that checks a `DataPlane`. Subclass it and implement `run`."""

    def run(self, main: Callable[[Any], Awaitable[None]]) -> None:
        """Run `main(plane)` on an event loop, with an empty data plane."""
        raise NotImplementedError

    @in_loop
    async def test_a_row_comes_back_equal_with_its_tag(self, plane: DataPlane) -> None:
        """Check that a row and its metadata tag are read back as they were written."""
        await plane.put_rows(TRAIN, {"p0_g0": ROW}, {"len": 3, "status": "done"})
        assert await plane.get_rows(TRAIN, ["p0_g0"]) == {"p0_g0": ROW}
        assert await plane.keys(TRAIN) == {"p0_g0": {"len": 3, "status": "done"}}
        assert await plane.half_born(TRAIN) == []

    @in_loop
    async def test_rows_of_different_columns_lengths_and_no_numbers_live_together(
        self, plane: DataPlane
    ) -> None:
        """Check that one partition holds rows with different columns, lengths and types."""
        rows: dict[str, dict[str, Any]] = {
            "a": {"token_ids": [1, 2], "logprobs": [0.5, 0.25]},
            "b": {"token_ids": [], "logprobs": []},
            "c": {"token_ids": [4], "logprobs": [1.5], "top": [[0.1, 0.2]]},
            "d": {"reward": 0.5, "done": True},
        }
        await plane.put_rows(TRAIN, rows, {})
        assert await plane.get_rows(TRAIN, rows) == rows
        assert await plane.get_rows(TRAIN, ["d", "b", "b"]) == {"b": rows["b"], "d": rows["d"]}
        assert list(await plane.keys(TRAIN)) == list(rows)

    @in_loop
    async def test_a_capture_row_is_committed_without_a_tag_of_its_own(
        self, plane: DataPlane
    ) -> None:
        """Check that `put` stores a row in the partition for model calls, with empty metadata."""
        await plane.put("p0_g0/call-1", ROW)
        assert await plane.keys(CAPTURE) == {"p0_g0/call-1": {}}
        assert await plane.keys(TRAIN) == {}

    @in_loop
    async def test_a_repeat_overwrites_the_row_and_its_whole_tag(self, plane: DataPlane) -> None:
        """Check that writing a key again replaces both its row and its tag, without merging."""
        await plane.put_rows(TRAIN, {"k": {"token_ids": [1], "name": "old"}}, {"a": 1})
        row_versions = getattr(plane, "row_versions", None)  # It is optional.
        before = row_versions and (await row_versions(TRAIN))["k"]
        await plane.put_rows(TRAIN, {"k": {"token_ids": [2]}}, {"b": 2})
        assert not row_versions or (await row_versions(TRAIN))["k"] != before
        assert await plane.get_rows(TRAIN, ["k"]) == {"k": {"token_ids": [2]}}
        assert await plane.keys(TRAIN) == {"k": {"b": 2}}

    @in_loop
    async def test_more_rows_than_one_call_takes(self, plane: DataPlane) -> None:
        """Check writing, reading and clearing more rows than fit in one batch."""
        rows = {f"k{i}": {"token_ids": [i, i + 1]} for i in range(BATCH_ROWS + 1)}
        await plane.put_rows(TRAIN, rows, {})
        assert await plane.get_rows(TRAIN, rows) == rows
        await plane.clear(TRAIN, rows)
        assert await plane.keys(TRAIN) == {}

    @in_loop
    async def test_a_missing_key_is_named_with_its_partition(self, plane: DataPlane) -> None:
        """Check that reading a missing row raises a KeyError that names its key and partition."""
        with pytest.raises(KeyError, match=r"'train'.*'nope'"):
            await plane.get_rows(TRAIN, ["nope"])
        await plane.put_rows(TRAIN, {"k": ROW}, {})
        with pytest.raises(KeyError, match="'nope'"):
            await plane.get_rows(TRAIN, ["k", "nope"])

    @in_loop
    async def test_clear_takes_the_named_rows_and_shrugs_at_unknown_ones(
        self, plane: DataPlane
    ) -> None:
        """Check that `clear` deletes only the named rows, and ignores unknown keys."""
        await plane.put_rows(TRAIN, {"a": ROW, "b": ROW}, {})
        await plane.clear(TRAIN, ["a", "nope"])
        await plane.clear(CAPTURE, ["nope"])
        await plane.clear(TRAIN, [])
        assert set(await plane.keys(TRAIN)) == {"b"}

    @pytest.mark.parametrize(
        ("row", "column"),
        [
            ({"x": [1, "a"]}, "'x'"),
            ({"x": {"a": 1}}, "'x'"),
            ({"x": None}, "'x'"),
            ({"x": ["a", "b"]}, "'x'"),
            ({"x": [[1], 2]}, "'x'"),
            ({"x": [[1], [2, 3]]}, "'x'"),
            ({3: 1}, "3"),
            ({}, "no column"),
        ],
    )
    @in_loop
    async def test_what_is_no_row_is_refused_by_name_and_nothing_of_it_is_written(
        self, plane: DataPlane, row: Any, column: str
    ) -> None:
        """Check that an invalid row raises a ValueError that names it, and nothing is written."""
        with pytest.raises(ValueError, match=rf"'bad'.*{column}"):
            await plane.put_rows(TRAIN, {"good": ROW, "bad": row}, {})
        assert await plane.keys(TRAIN) == {}
        assert await plane.half_born(TRAIN) == []

    @in_loop
    async def test_concurrent_writers_lose_nothing(self, plane: DataPlane) -> None:
        """Check that all of 20 rows written concurrently are stored."""
        await asyncio.gather(*(plane.put(f"p{i}/call-0", ROW) for i in range(20)))
        assert len(await plane.keys(CAPTURE)) == 20
