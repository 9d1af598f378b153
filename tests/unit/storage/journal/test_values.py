"""Tasks and results come back as they were, and their plain form needs no pickle (W39)."""

import dataclasses
import datetime
import enum
import json
import math
import pickle
import threading
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePosixPath
from types import MappingProxyType, SimpleNamespace

import httpx
import numpy as np
import pytest
from hypothesis import given, seed
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from quiesce.replay import step_values
from quiesce.replay.step_values import Ending
from quiesce.sandboxes.program.command_line import filled
from quiesce.storage.journal.tagged_values import TAG, untagged
from quiesce.storage.journal.values import (
    decode_result,
    decode_task,
    encode_result,
    encode_task,
    plain_task,
    readable,
    task_digest,
    without_pickle,
)
from quiesce.util.errors import BadValue

Point = namedtuple("Point", "x y")


class Answer(enum.Enum):
    YES = "yes"
    PAIR = (1, 2)


@dataclasses.dataclass
class Hit:
    page: object


class Opaque:
    def __init__(self, value):
        self.value = value

    def __repr__(self):
        return f"Opaque({self.value!r})"


ZONES = st.sampled_from([None, datetime.UTC, datetime.timezone(datetime.timedelta(hours=-5), "X")])
JSON_SCALARS = st.one_of(
    st.none(), st.booleans(), st.integers(), st.floats(allow_nan=False, allow_infinity=False)
) | st.text(max_size=4)
KEYS = st.one_of(
    JSON_SCALARS,
    st.sampled_from([TAG, f"{TAG}_", "value", "1", 1, "null", *Answer]),
    st.tuples(st.integers()),
    st.dates(),
)
SCALARS = st.one_of(
    *(KEYS, st.floats(), st.binary(), st.uuids(), st.timedeltas(), st.complex_numbers()),
    *(st.datetimes(timezones=ZONES), st.times(timezones=ZONES), st.fractions()),
    st.decimals(allow_nan=False),
    st.sampled_from(["bytes", PurePosixPath("a/b"), range(3), bytearray(b"a"), np.float32(0.5)]),
    arrays.arrays(st.sampled_from(["i1", "f4", "?", "U2", "M8[D]"]), st.sampled_from([0, (2, 2)])),
)


def containers(one):
    lists = st.lists(one, max_size=3)
    dicts = st.dictionaries(KEYS, one, max_size=3)
    return st.one_of(
        *(lists, lists.map(tuple), lists.map(deque), dicts, dicts.map(OrderedDict)),
        *(st.builds(Point, one, one), st.builds(Hit, one), st.builds(Opaque, one)),
        dicts.map(lambda items: defaultdict(list, items)),
        st.sets(KEYS, max_size=1) | st.frozensets(KEYS, max_size=1) | st.text().map(Counter),
    )


VALUES = st.recursive(SCALARS, containers, max_leaves=6)
JSON = st.recursive(JSON_SCALARS, lambda one: st.lists(one) | st.dictionaries(st.text(), one))


def stored(data):
    return json.loads(json.dumps(data, allow_nan=False))


def returned(result):
    plain, pickled = encode_result(result, "")
    return decode_result(json.loads(json.dumps(untagged(stored(plain)))), pickled)


@seed(39)
@given(st.dictionaries(KEYS, VALUES, max_size=3))
def test_a_task_arrives_with_its_types_and_its_order(task):
    sent = encode_task(task)
    assert repr(decode_task(stored(sent))) == repr(task)
    assert encode_task(sent) is sent
    assert without_pickle(sent) == plain_task(task)


@seed(39)
@given(VALUES)
def test_a_result_arrives_with_its_types_and_its_order(value):
    for result in (value, {"reward": 1.0, "detail": value}):
        assert repr(returned(result)) == repr(result)
    stored(readable(value))


@seed(39)
@given(VALUES)
def test_a_replay_gets_the_value_of_a_step_or_runs_it_again(value):
    ending = step_values.ending_of(step_values.outcome_of(Ending(value)))
    assert ending is None or repr(ending.value) == repr(value)


@seed(39)
@given(JSON)
def test_plain_json_is_stored_as_it_is(value):
    fields = {"b": value, "a": value}
    assert json.dumps(encode_task(fields)) == json.dumps(fields)
    assert json.dumps(encode_result(fields, "")) == json.dumps([fields, ""])
    assert step_values.outcome_of(Ending(value)).body == json.dumps(value).encode()


def test_a_task_keeps_the_digest_under_which_earlier_releases_saved_it():
    day = datetime.date(2020, 1, 2)
    task = {"a": (1, np.arange(2)), "b": {7: Answer.YES, None: Hit(day)}, 3: math.inf}
    saved = {
        "a": [1, [0, 1]],
        "b": {"7": "yes", "null": {"page": {TAG: "date", "value": "2020-01-02"}}},
        "3": {TAG: "float", "value": "inf"},
    }
    assert task_digest(encode_task(task)) == task_digest(saved)


def test_different_objects_have_different_digests():
    assert len({task_digest(encode_task({"a": Opaque(n)})) for n in range(3)}) == 3


def test_data_cannot_pose_as_a_pickle(monkeypatch):
    forged = dict(encode_task({"a": (1,)}))
    assert decode_task(stored(encode_task(forged))) == forged
    monkeypatch.delattr(pickle, "loads")
    assert decode_task({"nested": forged}) == {"nested": forged}


def test_a_task_that_has_no_pickle_is_refused_by_its_key():
    with pytest.raises(BadValue, match=r"task\.info\[1\]\.hint"):
        encode_task({"info": [0, {"hint": threading.Lock()}]})


def test_a_mapping_that_has_no_pickle_arrives_as_a_dict():
    assert decode_task(encode_task({"a": MappingProxyType({1: (2,)})})) == {"a": {1: (2,)}}


def test_a_detail_that_cannot_be_stored_costs_nothing_else():
    request = httpx.Request("GET", "http://tool", headers={"Authorization": "Bearer secret"})
    details = (threading.Lock(), request, (n for n in ()), {1})
    result = returned({"reward": 1, "details": details})
    assert result == {"reward": 1, "details": ("<lock>", "<Request>", "<generator>", {1})}


def test_a_detail_may_be_circular_deep_or_huge():
    circle = []
    circle += [circle, circle]
    deep = []
    for _ in range(5000):
        deep = [deep]
    result = returned({"reward": 1, "circle": circle, "huge": 10**5000})
    assert result["circle"][0] is result["circle"]
    assert result["huge"] == 10**5000
    assert returned({"reward": 1, "deep": deep})["reward"] == 1


def test_a_detail_may_be_a_graph():
    grid = {(x, y): {"lock": threading.Lock()} for x in range(12) for y in range(12)}
    for (x, y), cell in grid.items():
        around = (x - 1, y), (x + 1, y), (x, y - 1), (x, y + 1)
        cell["neighbours"] = [grid[place] for place in around if place in grid]
    assert returned({"reward": 1, "start": grid[0, 0]})["reward"] == 1


@pytest.mark.parametrize("reward", [0.5, Decimal("0.5"), Fraction(1, 2), np.float32(0.5)])
@pytest.mark.parametrize("detail", ["text", threading.Lock()], ids=["text", "lock"])
def test_any_object_keeps_its_reward(reward, detail):
    for kind in (SimpleNamespace, dataclasses.make_dataclass("Verdict", ["reward", "detail"])):
        plain, _ = encode_result(kind(reward=reward, detail=detail), "")
        assert repr(plain["reward"]) == "0.5"


def test_a_result_whose_class_is_gone_has_its_plain_form(monkeypatch):
    plain, pickled = encode_result({"reward": 1, "hit": Hit(2)}, "")
    monkeypatch.delitem(globals(), "Hit")
    assert decode_result(plain, pickled) == {"reward": 1, "hit": {"page": 2}}


def test_an_object_gives_its_reward_as_a_number():
    verdict = dataclasses.make_dataclass("Verdict", ["reward", "day"])
    plain, _ = encode_result(verdict(np.True_, np.datetime64("2020-01-02")), "")
    assert repr(plain) == "{'reward': 1.0, 'day': '2020-01-02'}"


def test_a_reward_must_be_finite():
    with pytest.raises(BadValue, match=r"result\.reward"):
        encode_result({"reward": math.nan}, "")


def test_a_command_line_gets_dates_and_bytes_as_text():
    task = {"day": datetime.date(2020, 1, 2), "data": b"hi", "list": (1, datetime.timedelta(0, 90))}
    for values in (task, encode_task(task)):
        assert filled("{day} {data} {list}", values) == '2020-01-02 aGk= [1, "PT90S"]'
