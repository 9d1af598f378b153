"""Values that JSON lacks come back as they were (W39)."""

import datetime
import json
import math
import random
from collections import Counter, OrderedDict, defaultdict, deque

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce._servers.program.command_line import filled
from quiesce.fsm.ports.outcome import BadValue
from quiesce.storage.journal.tagged_values import (
    TAG,
    result_as_json,
    state_as_json,
    task_as_json,
    untagged,
)

SCALARS = st.one_of(
    *(st.none(), st.booleans(), st.integers(), st.floats(), st.text(), st.binary(), st.uuids()),
    *(st.dates(), st.timedeltas(), st.decimals(allow_nan=False)),
    st.datetimes(timezones=st.sampled_from([None, datetime.UTC])).map(lambda t: t.replace(fold=0)),
)
KEYS = st.one_of(st.text(), st.integers(), st.tuples(st.integers()))
TASK_VALUES = st.recursive(
    SCALARS, lambda one: st.lists(one) | st.dictionaries(st.text(), one), max_leaves=4
)
STATES = st.recursive(
    SCALARS, lambda one: st.tuples(one, one) | st.dictionaries(KEYS, one), max_leaves=4
)


def received(data):
    return untagged(json.loads(json.dumps(data, allow_nan=False)))


@given(TASK_VALUES)
def test_a_task_arrives_unchanged_however_often_it_is_converted(value):
    sent = task_as_json({"value": value})
    assert task_as_json(sent) == sent
    assert repr(received(sent)) == repr({"value": value})


@given(STATES)
def test_a_state_comes_back_with_its_containers(state):
    assert repr(received(state_as_json(state, "state"))) == repr(state)


@pytest.mark.parametrize(
    "state",
    [
        random.Random(0).getstate(),
        np.random.RandomState(0).get_state(),
        np.random.default_rng(0).bit_generator.state,
        [np.float32(0.5), np.int64(3), np.zeros((0, 2)), np.array(["a"]), np.array([math.nan])],
        [Counter("aab"), defaultdict(list, {1: [2]}), OrderedDict(a=1), deque([1], 3), {1, 2}],
    ],
)
def test_the_usual_states_of_samplers_come_back(state):
    assert repr(received(state_as_json(state, "state"))) == repr(state)


def test_a_state_that_would_come_back_changed_is_refused_by_its_key():
    with pytest.raises(BadValue, match=r"state\['scores'\]"):
        state_as_json({"scores": defaultdict(lambda: 0.5)}, "state")


def test_numpy_dates_become_pythons():
    task = {"day": np.datetime64("2020-01-02"), "time": np.datetime64("2020-01-02T03", "ns")}
    assert list(map(str, received(task_as_json(task)).values())) == [
        "2020-01-02",
        "2020-01-02 03:00:00",
    ]


def test_a_users_own_dict_is_not_taken_for_a_tag():
    task = {"a": {TAG: "other", "value": 1}, "b": {TAG: [], "value": 1}, "c": {TAG: "bytes"}}
    assert received(task_as_json(task)) == task


def test_a_metric_may_be_nan_but_a_reward_may_not():
    result = received(result_as_json({"reward": 1, "parts": [np.float32("nan"), -math.inf]}, ""))
    assert repr(result) == "{'reward': 1, 'parts': [nan, -inf]}"
    with pytest.raises(BadValue, match=r"result\.reward"):
        result_as_json({"reward": math.nan}, "")


def test_a_command_line_gets_dates_and_bytes_as_text():
    task = {"day": datetime.date(2020, 1, 2), "data": b"hi", "list": [1]}
    for values in (task, task_as_json(task)):
        assert filled("{day} {data} {list}", values) == "2020-01-02 aGk= [1]"
