"""A step gives its caller the function's own outcome, also after a restore (W18)."""

import asyncio
import dataclasses
import datetime
import math
import sys
from collections import Counter

import httpx
import numpy as np
import pytest

from quiesce.gym import Outage, StepFailed, step
from quiesce.replay import step_values
from quiesce.replay.step_values import Ending
from quiesce.util.reply import PICKLED, Reply
from tests.gym_world import GymHarness
from tests.harness.tally import Tally
from tests.unit.quiesce.replay.crashing import Crashes, chat

KEY = "sk-4f9a8b7c6d5e4f3a2b1c0d9e8f7a6b5c"
MISSING = object()


@dataclasses.dataclass
class Hit:
    page: float


class Plain:
    def __init__(self):
        self.rows = [(1, "a")]

    def __repr__(self):
        return repr(vars(self))


class Lossy(Plain):
    def __getstate__(self):
        return {"rows": []}


class NotFound(LookupError):
    def __init__(self, name, *, code=0):
        super().__init__(f"no {name}")
        self.code = code


def with_cause():
    error = ValueError("outer")
    error.__cause__ = KeyError("inner")
    return error


def described(work):
    try:
        return repr(work())
    except Exception as error:  # noqa: BLE001
        return repr([error, str(error), vars(error), error.__cause__])


def giving(value):
    if isinstance(value, Exception):
        raise value
    return value


SAVED = [
    [1, {"a": None}],
    [(1, "a")],
    {1: "a"},
    {1},
    b"\xff",
    Counter("aab"),
    Hit(math.nan),
    datetime.date(2020, 1, 1),
    np.array([1.5, math.nan], "float32"),
    KeyError("gone"),
    FileNotFoundError(2, "No such file", "a.txt"),
    NotFound("page", code=4),
    with_cause(),
]
UNSAVED = {
    "function": lambda: 1,
    "sentinel": [MISSING],
    "lossy": Lossy(),
    "global object": Plain(),
    "view": [(array := np.arange(4)), array[:2]],
    "key": ("token", KEY),
    "header": ValueError({"Authorization": "Bearer abc"}),
    "client": httpx.ConnectError("down", request=httpx.Request("GET", "http://tool")),
}


def play(root, value, way="loop", value_in=lambda value: value):
    """Return a restored rollout, what its step gave it in each life, and the step's calls."""
    seen = []
    calls = Tally()

    @step
    def work():
        calls.append(None)
        return giving(value_in(value))

    @step
    async def work_async():
        return work()

    async def agent(http, _):
        if way == "async":
            task = asyncio.create_task(work_async())
            await asyncio.wait([task])
            seen.append(described(task.result))
        elif way == "thread":
            seen.append(await asyncio.to_thread(described, work))
        else:
            seen.append(described(work))
        return [await chat(http, "a"), await chat(http, "b")]

    return Crashes(root, agent, 15, kind=None), seen, len(calls.items)


@pytest.mark.parametrize("way", ["loop", "async", "thread"])
@pytest.mark.parametrize("value", SAVED, ids=lambda value: type(value).__name__)
def test_a_restore_gives_an_equal_outcome_without_a_call(tmp_path, value, way):
    given = Tally()  # A step that returns a part of its closure runs again.
    given.append(value)
    played, seen, calls = play(tmp_path, given, way, lambda given: given.items[0])
    assert seen == [described(lambda: giving(value))] * 2
    assert calls == 1
    assert "ran_again" not in played.reply.resumptions


@pytest.mark.parametrize("name", UNSAVED)
def test_a_step_whose_outcome_cannot_be_saved_runs_again(tmp_path, monkeypatch, name):
    monkeypatch.setenv("SEARCH_API_KEY", KEY)
    played, seen, calls = play(tmp_path, UNSAVED[name])
    assert seen == [described(lambda: giving(UNSAVED[name]))] * 2
    assert calls == 2
    assert played.prompts == ["a", "b"]
    assert {"ran_again", "repeated_effects"} <= played.reply.resumptions.keys()


@pytest.mark.parametrize("way", ["loop", "async", "thread"])
def test_a_step_whose_pickle_no_longer_loads_runs_again(tmp_path, monkeypatch, way):
    monkeypatch.setattr(step_values, "ending_of", lambda _: None)
    played, seen, calls = play(tmp_path, 1, way, Hit)
    assert seen == [repr(Hit(1))] * 2
    assert calls == 2
    assert played.prompts == ["a", "b"]


def test_a_pickle_of_a_class_that_is_gone_gives_no_ending(monkeypatch):
    outcome = step_values.outcome_of(Ending(Hit(1)))
    monkeypatch.delattr(sys.modules[__name__], "Hit")
    assert step_values.ending_of(outcome) is None


def test_a_new_object_and_separate_arrays_lose_no_identity():
    array = np.arange(4)
    assert not step_values.loses_identity([Plain(), Hit, array[::2], array[1::2], None], giving)
    assert step_values.ending_of(step_values.outcome_of(Ending(Plain()))).value.rows


def test_a_list_that_occurs_twice_stays_one_list():
    row = [0]
    first, second = step_values.ending_of(step_values.outcome_of(Ending([row, row]))).value
    assert first is second


async def test_the_live_caller_gets_the_same_object(tmp_path):
    async def loop(task, http):
        return [step(giving)(value) is value for value in (SAVED[0], MISSING)]

    assert (await GymHarness(tmp_path, loop).run()).result == [True, True]


async def test_an_outage_that_the_agent_catches_still_counts(tmp_path):
    async def loop(task, http):
        with pytest.raises(Outage):
            step(giving)(Outage("tool_server", "The judge is down."))

    assert (await GymHarness(tmp_path, loop).run()).is_outage


def test_a_process_passes_on_values_and_exceptions():
    work = step(giving, process=True)
    assert work({1: (2,)}) == {1: (2,)}
    with pytest.raises(NotFound, match="no page"):
        work(NotFound("page"))
    with pytest.raises(StepFailed, match="PicklingError"):
        work(Lossy())


async def test_the_flag_of_earlier_releases_changes_nothing(tmp_path):
    async def loop(task, http):
        return [step(giving, exact=exact)((1,)) == (1,) for exact in (False, True)]

    assert (await GymHarness(tmp_path, loop).run()).result == [True, True]


def test_an_exception_that_an_earlier_release_has_pickled_loads():
    body = b"(Ncquiesce._replay.step_values\n_new_exception\n(cbuiltins\nKeyError\ntRt."
    assert type(step_values.ending_of(Reply(200, (PICKLED,), body)).error) is KeyError
