"""Pickles are read as data, whatever they hold."""

import collections
import enum
import json
import os
import pickle
from dataclasses import dataclass

import numpy as np
import pytest
from attrs import frozen
from hypothesis import given
from hypothesis import strategies as st

from quiesce.storage.journal.inert_pickle import json_of_pickle


@dataclass(slots=True)
class Slotted:
    ids: list


@frozen
class Frozen:
    text: str


class Model:
    """Pickles as pydantic's models do."""

    def __getstate__(self):
        return {"__dict__": {"a": 1}, "__pydantic_extra__": {"b": 2}, "__pydantic_fields_set__": 0}


class Stop(enum.Enum):
    LENGTH = "length"


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (Slotted([1, 2]), {"ids": [1, 2]}),
        (Frozen("hi"), {"text": "hi"}),
        (Model(), {"a": 1, "b": 2}),
        (Stop.LENGTH, {"Stop": "length"}),
        (collections.OrderedDict(a=(1, None)), {"a": [1, None]}),
        (collections.deque([1, 2]), [1, 2]),
        (np.arange(4).reshape(2, 2), [[0, 1], [2, 3]]),
        (ValueError("bad"), {"ValueError": "bad"}),
        ({3: {2, 1}, "x": b"abc", "y": float("nan")}, {"3": [1, 2], "x": "[3 bytes]", "y": "nan"}),
    ],
)
def test_objects_become_their_data(value, expected):
    assert json_of_pickle(pickle.dumps(value, protocol=5)) == expected


def test_no_code_of_the_pickle_runs(tmp_path):
    class Trap:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "made"),)

    assert json_of_pickle(pickle.dumps(Trap())) == {"mkdir": str(tmp_path / "made")}
    assert list(tmp_path.iterdir()) == []


def test_cycles_and_shared_references_stay_small():
    cycle, doubled = [], ["x"]
    cycle.append(cycle)
    for _ in range(40):
        doubled = [doubled, doubled]
    assert json_of_pickle(pickle.dumps(cycle)) == ["..."]
    assert len(json.dumps(json_of_pickle(pickle.dumps(doubled)))) < 100_000


@given(st.integers(0, 60))
def test_a_truncated_pickle_gives_none(length):
    assert json_of_pickle(pickle.dumps([Frozen("hi"), Slotted([1])])[:length]) is None
