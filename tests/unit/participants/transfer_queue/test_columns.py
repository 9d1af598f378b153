"""participants/transfer_queue/columns.py groups rows by shape, and never builds dense columns."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

torch = pytest.importorskip("torch")
pytest.importorskip("tensordict")

from tensordict import TensorDict  # noqa: E402
from tensordict.tensorclass import NonTensorStack  # noqa: E402

from quiesce.participants.data_plane.packed import unpack_row, with_packed_lists  # noqa: E402
from quiesce.participants.data_plane.plane import BATCH_ROWS  # noqa: E402
from quiesce.participants.data_plane.records import RowRecord  # noqa: E402
from quiesce.participants.data_plane.tokens import PrefixTree, TokenSpans  # noqa: E402
from quiesce.participants.transfer_queue import columns  # noqa: E402
from quiesce.servers.policy.capture import CallVersions, build_row  # noqa: E402
from quiesce.servers.policy.loop_request import read_request  # noqa: E402
from quiesce.servers.policy.prompt_ids import PromptParser  # noqa: E402
from quiesce.util.json_values import json_of  # noqa: E402
from tests.replies import PLAIN  # noqa: E402


def back(groups: list[columns.RowGroup]) -> dict[str, dict[str, Any]]:
    rows: dict[str, dict[str, Any]] = {}
    for group in groups:
        fields = group.fields
        batch = TensorDict({}, batch_size=len(group.keys)) if fields is None else fields
        rows |= dict(zip(group.keys, columns.unpack(batch, group.shape), strict=True))
    return rows


def test_rows_are_grouped_by_shape_and_round_trip() -> None:
    rows = {
        "a": {"ids": [1, 2], "lp": [0.5, 1.0], "text": "x"},
        "b": {"ids": [3], "lp": [0.25], "text": "y"},
        "c": {"ids": [], "lp": [], "text": "z"},
        "d": {"ids": []},
    }
    groups = columns.pack(rows, {})
    assert [group.keys for group in groups] == [["a", "b"], ["c"], ["d"]]
    assert back(groups) == rows


def test_capture_rows_round_trip_for_any_reply() -> None:
    """Each column keeps one dtype, even with empty replies, several choices or NaN logprobs."""
    odd = b'{"choices": [{"token_ids": [5, 6], "logprobs": {"token_logprobs": [NaN, null]}}]}'
    samples = [(sample.path, sample.body) for sample in PLAIN]
    samples += [("/v1/completions", odd), ("/v1/completions", b"not json")]
    rows = {
        f"p7/call-{number}": build_row(
            read_request(path, b"{}", PromptParser()), json_of(body), CallVersions(number, number)
        )
        for number, (path, body) in enumerate(samples)
    }
    plain = {key: unpack_row(row) for key, row in rows.items()}
    assert back(columns.pack(rows, {})) == back(columns.pack(plain, {})) == plain


def test_no_number_column_is_dense() -> None:
    (group,) = columns.pack({"a": {"x": [1, 2], "n": 3}, "b": {"x": [3, 4], "n": 4}}, {})
    assert group.fields is not None
    assert group.fields.get("x").layout is torch.jagged
    assert not isinstance(group.fields.get("n"), torch.Tensor)


def test_a_dense_batch_is_made_jagged() -> None:
    batch = TensorDict(
        {"image": torch.arange(12).reshape(2, 3, 2), "reward": torch.tensor([0.5, 1.5])},
        batch_size=2,
    )
    (group,) = columns.pack_batch(["a", "b"], batch, {})
    assert group.fields is not None
    assert group.fields.get("image").layout is torch.jagged
    assert back([group])["b"] == {"image": [[6, 7], [8, 9], [10, 11]], "reward": 1.5}


def test_a_group_never_exceeds_the_batch_size() -> None:
    rows = {f"k{i}": {"x": [i]} for i in range(BATCH_ROWS + 1)}
    assert [len(group.keys) for group in columns.pack(rows, {})] == [BATCH_ROWS, 1]


def test_a_float_column_accepts_integers_but_not_text() -> None:
    kinds: dict[str, str] = {}
    columns.pack({"a": {"x": [0.5]}}, kinds)
    (group,) = columns.pack({"b": {"x": [1, 2]}}, kinds)
    assert group.shape == (("x", "float64"),)
    with pytest.raises(ValueError, match=r"'c', column 'x': the type is object, but .* float64"):
        columns.pack({"c": {"x": "text"}}, kinds)


def test_a_rejected_batch_does_not_change_the_known_column_types() -> None:
    kinds: dict[str, str] = {}
    with pytest.raises(ValueError, match=r"'b', column 'x': .*float64.* int64"):
        columns.pack({"a": {"x": [1]}, "b": {"x": [0.5]}}, kinds)
    assert kinds == {}


def test_a_number_too_large_for_a_tensor_is_rejected_with_its_row_and_column() -> None:
    with pytest.raises(ValueError, match=r"row 'a', column 'x'"):
        columns.pack({"a": {"x": [2**70]}}, {})


def test_a_tag_records_the_rows_shape_and_is_never_empty() -> None:
    (group,) = columns.pack({"a": {"x": [1]}}, {})
    stored = columns.tag_of(group.shape, {})
    assert stored
    assert columns.read_tag(stored) == ({}, group.shape)
    # TransferQueue merges the new tag of an overwritten row into the old one.
    merged = columns.tag_of(group.shape, {"old": 1}) | columns.tag_of(group.shape, {"new": 2})
    assert columns.read_tag(merged) == ({"new": 2}, group.shape)
    assert columns.read_tag({"theirs": 1}) == ({"theirs": 1}, None)


def test_a_dense_column_of_numbers_keeps_its_type() -> None:
    batch = TensorDict({"reward": torch.tensor([0.5, 1.5], dtype=torch.bfloat16)}, batch_size=2)
    kinds = {"reward": columns.OBJECT}  # Earlier rows held Python numbers.
    (group,) = columns.pack_batch(["a", "b"], batch, kinds)
    assert group.fields is not None
    assert [cell.dtype for cell in group.fields["reward"]] == [torch.bfloat16] * 2


def test_any_row_of_a_batch_may_hold_an_object_or_none() -> None:
    messages = [{"role": "user"}]
    batch = TensorDict({"x": NonTensorStack(None, torch.ones(2), messages)}, batch_size=3)
    assert back(columns.pack_batch(["a", "b"], batch[:2], {})) == {
        "a": {"x": None},
        "b": {"x": [1, 1]},
    }
    assert back(columns.pack_batch(["c"], batch[2:], {})) == {"c": {"x": messages}}


def test_rows_that_were_saved_as_plain_data_are_read_as_before() -> None:
    """This includes None and mappings, which the release that wrote them refused to restore."""
    row = '{"x": [1, 2], "lp": [0.5, -Infinity], "none": [], "text": "a", "n": null, "d": {"a": 1}}'
    tag, stored = columns.from_record(RowRecord("k", '{"len": 2}', row))
    assert (tag, stored.others) == ({"len": 2}, frozenset())
    (group,) = columns.grouped({"k": stored.cells})
    tensors, objects = {"x": "int64", "lp": "float64"}, dict.fromkeys(("text", "n", "d"), "object")
    assert dict(group.shape) == {**tensors, **objects, "none": "nothing"}


@pytest.mark.parametrize("dtype", [torch.int64, torch.int32, torch.float32])
def test_long_columns_are_saved_as_arrays_and_keep_their_type(dtype: Any) -> None:
    cells = {
        "prompt_token_ids": torch.arange(40).to(dtype),
        "token_ids": torch.arange(3).to(dtype),
        "large": torch.arange(20) + 2**40,
        "logprobs": -torch.rand(20, dtype=torch.float64),
    }
    record = columns.to_record("k", {"len": 2}, columns.Stored(cells), PrefixTree())
    assert record.packed.keys() >= cells.keys() - {"token_ids"}
    assert isinstance(record.packed["prompt_token_ids"], TokenSpans) != dtype.is_floating_point
    tag, stored = columns.from_record(record)
    assert tag == {"len": 2}
    torch.testing.assert_close(stored.cells, cells, rtol=0, atol=0)


NUMBERS = st.integers(-(2**64), 2**64) | st.floats() | st.booleans()
VALUES = st.one_of(
    NUMBERS,
    st.text(max_size=2),
    st.lists(NUMBERS, max_size=3),
    st.lists(st.integers(0, 2**33), min_size=15, max_size=17),
    st.lists(st.floats(), min_size=15, max_size=17),
    st.lists(st.tuples(NUMBERS, NUMBERS), max_size=2).map(tuple),
)


@given(st.lists(st.dictionaries(st.sampled_from("ba"), VALUES, min_size=1), max_size=3))
def test_a_packed_row_reads_and_fails_like_plain_columns(rows: list[dict[str, Any]]) -> None:
    plain_kinds, packed_kinds = dict[str, str](), dict[str, str]()
    for row in rows:
        packed = {"k": with_packed_lists(row)}
        try:
            expected = back(columns.pack({"k": row}, plain_kinds))["k"]
        except ValueError:
            with pytest.raises(ValueError, match="row 'k'"):
                columns.normalized(packed, packed_kinds)
        else:
            assert repr(unpack_row(columns.normalized(packed, packed_kinds)["k"])) == repr(expected)
        assert packed_kinds == plain_kinds
