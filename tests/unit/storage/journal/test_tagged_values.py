"""The state of a sampler comes back as it was."""

import datetime
import json
import math
import random
from collections import Counter, OrderedDict, defaultdict, deque

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.storage.journal.tagged_values import state_as_json, untagged
from quiesce.util.errors import BadValue

SCALARS = st.one_of(
    *(st.none(), st.booleans(), st.integers(), st.floats(), st.text(), st.binary(), st.uuids()),
    *(st.dates(), st.timedeltas(), st.decimals(allow_nan=False)),
    st.datetimes(timezones=st.sampled_from([None, datetime.UTC])).map(lambda t: t.replace(fold=0)),
)
KEYS = st.one_of(st.text(), st.integers(), st.tuples(st.integers()))
STATES = st.recursive(
    SCALARS, lambda one: st.tuples(one, one) | st.dictionaries(KEYS, one), max_leaves=4
)


def received(data):
    return untagged(json.loads(json.dumps(data, allow_nan=False)))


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
