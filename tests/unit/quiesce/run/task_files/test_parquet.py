from __future__ import annotations

import io
import sys
import uuid
from datetime import date, time
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from quiesce.run.task_files import TaskFile

NANOSECONDS = 1_704_164_645_000_001_000


def parquet(table: pa.Table, **options) -> bytes:
    content = io.BytesIO()
    pq.write_table(table, content, **options)
    return content.getvalue()


@pytest.mark.parametrize(
    ("kind", "stored", "value"),
    [
        (pa.uint64(), 2**64 - 1, 2**64 - 1),
        (pa.large_string(), "é", "é"),
        (pa.null(), None, None),
        (pa.float64(), float("nan"), None),
        (pa.float32(), float("-inf"), "-Infinity"),
        (pa.date32(), date(2024, 1, 2), "2024-01-02"),
        (pa.time32("ms"), time(3, 4, 5, 500_000), "03:04:05.5"),
        (pa.timestamp("ms"), -500, "1969-12-31T23:59:59.5"),
        (pa.timestamp("ns", "Asia/Tokyo"), NANOSECONDS, "2024-01-02T03:04:05.000001Z"),
        (pa.duration("ms"), -90_500, "-PT90.5S"),
        (pa.decimal128(20, 9), Decimal("0.000000010"), "0.000000010"),
        (pa.binary(), b"\xff\x00", "/wA="),
        (pa.uuid(), uuid.UUID(int=1).bytes, "00000000-0000-0000-0000-000000000001"),
        (pa.dictionary(pa.int32(), pa.string()), "a", "a"),
        (pa.list_(pa.float64()), [1.5, float("nan"), None], [1.5, None, None]),
    ],
    ids=str,
)
def test_a_value_keeps_its_type_and_has_the_text_of_earlier_releases(files, kind, stored, value):
    table = pa.table({"v": pa.array([stored, None, stored] * 300, kind)})
    tasks = list(files.write("t.parquet", parquet(table)))
    assert repr([task.fields for task in tasks]) == repr(table.to_pylist())
    assert [task.as_json().fields["v"] for task in tasks] == [value, None, value] * 300


@pytest.mark.parametrize(
    ("kind", "stored", "own", "value"),
    [
        (
            pa.map_(pa.int32(), pa.date32()),
            [(1, date(2024, 1, 2))],
            {1: date(2024, 1, 2)},
            {"1": "2024-01-02"},
        ),
        (
            pa.large_list(pa.struct({"b": pa.binary(), "m": pa.map_(pa.string(), pa.int8())})),
            [{"b": b"a", "m": [("k", 1)]}, None, {"b": None, "m": []}],
            [{"b": b"a", "m": {"k": 1}}, None, {"b": None, "m": {}}],
            [{"b": "YQ==", "m": {"k": 1}}, None, {"b": None, "m": {}}],
        ),
    ],
    ids=["alone", "nested"],
)
def test_a_map_is_a_dict(files, kind, stored, own, value):
    table = pa.table({"v": pa.array([stored, None, stored] * 300, kind)})
    tasks = list(files.write("t.parquet", parquet(table)))
    assert [task.fields["v"] for task in tasks] == [own, None, own] * 300
    assert [task.as_json().fields["v"] for task in tasks] == [value, None, value] * 300


def test_lists_of_a_fixed_size_are_lists(files) -> None:
    table = pa.table({"v": pa.array([[1, 2], [3, 4]], pa.list_(pa.int8(), 2))})
    assert files.read("t.parquet", parquet(table)) == [{"v": [1, 2]}, {"v": [3, 4]}]


def test_rows_are_counted_across_row_groups_under_any_name(files) -> None:
    content = parquet(pa.table({"id": range(1200)}), row_group_size=700)
    tasks = [(task.where, task.fields["id"]) for task in files.write("t.csv", content)]
    assert tasks == [(f"row {number + 1}", number) for number in range(1200)]


@pytest.mark.parametrize(
    "column",
    [
        pa.array([[("a", 1)], [("a", 1), ("a", 2)]], pa.map_(pa.string(), pa.int8())),
        pa.array([0, 2**62], pa.timestamp("us")),
    ],
)
def test_a_value_without_a_json_form_is_reported_with_its_row(files, column) -> None:
    assert files.error("t.parquet", parquet(pa.table({"v": column}))).startswith(
        "row 2: Column 'v'"
    )


def test_duplicate_columns_are_an_error(files) -> None:
    assert "twice" in files.error("t.parquet", parquet(pa.table([[1], [2]], names=["a", "a"])))


def test_a_truncated_file_is_an_error(files) -> None:
    assert "not valid Parquet" in files.error("t.parquet", parquet(pa.table({"a": [1]}))[:-9])


def test_the_missing_extra_is_named(files, monkeypatch) -> None:
    content = parquet(pa.table({"a": [1]}))
    monkeypatch.delitem(sys.modules, "quiesce.run.task_files.parquet_reader", raising=False)
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    message = files.error("t.parquet", content)
    assert "needs pyarrow" in message
    assert "pip install" in message


def test_a_large_row_group_is_not_loaded_at_once(tmp_path) -> None:
    path = tmp_path / "t.parquet"
    texts = [f"{number:01000}" for number in range(40_000)]
    pq.write_table(pa.table({"task": texts}), path, compression="none")
    before = pa.total_allocated_bytes()
    peak = max(pa.total_allocated_bytes() for _ in TaskFile(path))
    assert peak - before < path.stat().st_size / 4


def extension(name: str) -> pa.Field:
    return pa.field("v", pa.string(), metadata={"ARROW:extension:name": name})


def table_of(field: pa.Field, *values) -> bytes:
    return parquet(pa.table([list(values)], schema=pa.schema([field])))


@pytest.mark.parametrize("flags", ["", "--column-type v=json"])
def test_a_json_column_is_parsed_once(files, flags) -> None:
    content = table_of(extension("arrow.json"), '"Paris"', '"5"', "[5]", None)
    assert files.read("t.parquet", content, flags) == [{"v": v} for v in ("Paris", "5", [5], None)]


def test_an_unknown_type_is_refused_at_any_depth(files) -> None:
    content = table_of(pa.field("v", pa.struct([extension("our.code")])), {"v": "a"})
    assert "our.code" in files.error("t.parquet", content)
    assert files.read("t.parquet", content, "--column-type v=json") == [{"v": {"v": "a"}}]


@pytest.mark.parametrize(("small_rows", "where"), [(0, "row group 1:"), (99, "row 100:")])
def test_an_oversized_row_is_refused(files, monkeypatch, small_rows, where) -> None:
    monkeypatch.setattr("quiesce.run.task_files.parquet_reader.MAX_RECORD_SIZE", 1000)
    content = parquet(pa.table({"v": ["a"] * small_rows + ["a" * 2000]}))
    assert files.error("t.parquet", content).startswith(where)
