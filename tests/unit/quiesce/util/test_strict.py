"""A snapshot either stores a value without loss or refuses it and reports its path (S12)."""

from __future__ import annotations

import datetime
import enum
import json
import math
from collections import OrderedDict
from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.util.errors import BadValue
from quiesce.util.jsontext import strict_loads
from quiesce.util.strict import MAX_NESTING, encoded
from tests.unit.quiesce.util.strategies import VALUES


def circle() -> list[Any]:
    inside: list[Any] = []
    inside.append(inside)
    return inside


@pytest.mark.parametrize(
    ("value", "where", "why"),
    [
        ({"loader": {"cursor": [0, 1, 2, math.nan]}}, "loader.cursor[3]", "nan"),
        ({"loader": [{"seed": -math.inf}]}, "loader[0].seed", "-inf"),
        ({"image": b"png"}, "image", "bytes"),
        ({"seen": {1, 2}}, "seen", "set"),
        ({"at": datetime.datetime(2020, 1, 1)}, "at", "datetime"),
        ({"place": (1, math.nan)}, "place[1]", "nan"),
        ({"turns": {1: 2, "1": 3}}, "turns", "the keys 1 and '1' become the same string in JSON"),
        ({"turns": {(1, 2): 3}}, "turns", "the key (1, 2) is of type tuple"),
        ({"turns": {math.nan: 2}}, "turns", "the key nan is of type float"),
        ({"turns": {7: {b"1"}}}, "turns[7]", "set"),
        ([object()], "[0]", "object"),
        ({"digits": 10**5000}, "digits", "int"),
        # The two surrogates would be read back as one character.
        ({"text": "\ud83d\ude00"}, "text", "str"),
        ({1, 2}, "", "set"),
    ],
    ids=lambda value: type(value).__name__ if not isinstance(value, str) else None,
)
def test_a_value_that_cannot_round_trip_is_refused_with_its_key_path(
    value: object, where: str, why: str
) -> None:
    with pytest.raises(BadValue) as refused:
        encoded(value, "state.json")
    assert why in refused.value.why
    assert refused.value.where == (f"state.json: {where}" if where else "state.json")


def nested(depth: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(depth - 1):
        value = [value, "]"]
    return value


def test_a_value_round_trips_at_the_nesting_limit_and_is_refused_beyond_it() -> None:
    assert strict_loads(encoded(nested(MAX_NESTING), "state").encode()) == nested(MAX_NESTING)
    with pytest.raises(BadValue, match=rf"\[0\].*nested more than {MAX_NESTING} deep"):
        encoded(nested(MAX_NESTING + 1), "state")


def test_the_bad_value_is_located_after_instances_of_subclasses() -> None:
    with pytest.raises(BadValue, match=r"^state: b\[1\]: nan;"):
        encoded({"a": Phase.WARM_UP, "b": [{"c": (1, Phase.WARM_UP)}, math.nan]}, "state")


def test_a_circular_value_is_refused_with_the_start_of_its_path() -> None:
    with pytest.raises(BadValue, match=r"^state: round\[0\]\[0\].*: it .* contains itself$"):
        encoded({"round": circle()}, "state")


@given(VALUES)
def test_an_accepted_value_round_trips_to_the_same_json(value: object) -> None:
    try:
        text = encoded(value, "it")
    except BadValue:
        return
    again = json.loads(text, object_pairs_hook=once_each)
    assert json.dumps(again) == json.dumps(value)


def once_each(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    assert len(dict(pairs)) == len(pairs)
    return dict(pairs)


class Phase(enum.StrEnum):
    WARM_UP = "warm-up"


class Level(enum.IntEnum):
    HARD = 3


class Place(NamedTuple):
    row: int
    column: int


class Reward(float):
    """A subclass of float, like numpy's float64."""


@pytest.mark.parametrize(
    ("value", "read"),
    [
        ((1, (2, [3])), [1, [2, [3]]]),
        ({"at": Place(1, 2)}, {"at": [1, 2]}),
        ({7: "a", -2.5: "b", None: "c"}, {"7": "a", "-2.5": "b", "null": "c"}),
        ({Phase.WARM_UP: Phase.WARM_UP}, {"warm-up": "warm-up"}),
        ({Level.HARD: (Level.HARD,)}, {"3": [3]}),
        ([Reward(0.5)], [0.5]),
        (OrderedDict(a=True), {"a": True}),
    ],
    ids=repr,
)
def test_tuples_enums_and_non_string_keys_are_converted_to_plain_json(
    value: object, read: object
) -> None:
    found = json.loads(encoded(value, "it"))
    assert found == read
    assert repr(found) == repr(read), "of plain types"


@given(
    st.recursive(
        st.none()
        | st.booleans()
        | st.integers()
        | st.text()
        | st.floats(allow_nan=False, allow_infinity=False),
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
        max_leaves=8,
    )
)
def test_plain_values_are_never_refused(value: object) -> None:
    assert json.loads(encoded(value, "it")) == value
