"""Any value that has a JSON equivalent becomes that (W39)."""

from __future__ import annotations

import dataclasses
import datetime
import enum
import json
import math
from collections import UserDict, deque
from pathlib import PurePosixPath

import attrs
import numpy as np
import pytest

from quiesce.participants.gym.protocol.wire import UNSENDABLE
from quiesce.replay.steps import step
from quiesce.util.errors import BadValue
from quiesce.util.json_values import as_json
from tests.gym_world import GymHarness, fence, run_request

TAKEN = {
    "int64": (np.int64(3), 3),
    "float32": (np.float32(0.5), 0.5),
    "bool_": (np.bool_(True), True),
    "str_": (np.str_("a"), "a"),
    "no dimension": (np.array(2), 2),
    "matrix": (np.eye(2, dtype=int), [[1, 0], [0, 1]]),
    "array of objects": (np.array([{"ids": np.arange(2)}]), [{"ids": [0, 1]}]),
    "keys": ({np.int64(1): 0, "a": 1, None: 2}, {"1": 0, "a": 1, "null": 2}),
    "mapping": (UserDict(a=deque([(1,)])), {"a": [[1]]}),
    "past 64 bits": (10**30 + 1, 10**30 + 1),
    "half a pair": ("caf\ud83d", "caf\ud83d"),
    "two halves": ("\ud83d\ude00", "\U0001f600"),
    "enum": (enum.Enum("Level", {"HARD": "hard"}).HARD, "hard"),
    "path": (PurePosixPath("a/b"), "a/b"),
    "dataclass": (dataclasses.make_dataclass("Row", ["n"])(np.int8(1)), {"n": 1}),
    "attrs": (attrs.make_class("Row", ["n"])(np.int8(1)), {"n": 1}),
}
CIRCLE = list[object]()
CIRCLE.append(CIRCLE)
REFUSED = {
    "nan": math.nan,
    "numpy's nan": np.float32("nan"),
    "infinity in an array": np.array([0, -np.inf]),
    "bytes": b"png",
    "set": {1},
    "date": datetime.date(2020, 1, 1),
    "numpy's time": np.datetime64("2020-01-01", "ns"),
    "complex": np.complex64(1j),
    "more digits than Python reads": 10**5000,
    "tuple as key": {(0, 1): 2},
    "two keys of one text": {np.int64(1): 0, "1": 0},
    "circle": CIRCLE,
    "class": dict,
}


@pytest.mark.parametrize("kind", TAKEN)
def test_values_with_a_json_equivalent_are_accepted(kind):
    given, read = TAKEN[kind]
    assert repr(as_json({"value": given}, "task")) == repr({"value": read})


@pytest.mark.parametrize("kind", REFUSED)
def test_other_values_are_rejected_with_their_path(kind):
    with pytest.raises(BadValue, match=r"the task is not JSON: task\.info\[1\]\.value"):
        as_json({"info": [0, {"value": REFUSED[kind]}]}, "task")


def test_a_value_that_raises_when_iterated_is_rejected():
    class Closed(list):
        def __iter__(self):
            raise RuntimeError("closed")

    with pytest.raises(BadValue, match="the result is not JSON"):
        as_json(Closed([b""]), "result")


@pytest.mark.slow
def test_tensors_become_numbers_and_lists():
    torch = pytest.importorskip("torch")
    given = [torch.tensor(0.5, dtype=torch.bfloat16, requires_grad=True), torch.arange(2) > 0]
    assert json.dumps(as_json(given, "result")) == "[0.5, [false, true]]"


async def test_tasks_steps_and_results_accept_the_same_values_and_survive_a_restore(tmp_path):
    given, read = ({kind: pair[side] for kind, pair in TAKEN.items()} for side in (0, 1))

    async def loop(task, http):
        return [task, step(lambda: given)(), given]

    world = GymHarness(tmp_path, loop)
    assert (await world.agent.run(run_request(task=given))).result == [read] * 3
    snapshot, saved = await world.save(fence(1))
    world = GymHarness(tmp_path, loop)
    await world.stage(fence(1, 2), snapshot, saved)
    await world.release(fence(1, 2))
    again = await world.run(attempt_index=1, incarnation=2, expect="finished", lineage=0)
    assert again.result == [read] * 3


async def test_a_step_may_return_nan_but_a_loop_may_not(tmp_path):
    async def loop(task, http):
        return {"turns": np.int64(1), "reward": step(lambda: np.float32("nan"))()}

    reply = await GymHarness(tmp_path, loop).run()
    assert reply.error.startswith(f"{UNSENDABLE}: result.reward: nan")
