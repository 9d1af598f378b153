"""Steps, clocks and randomness are recorded once and then replayed, only inside a run (W18)."""

from __future__ import annotations

import asyncio
import datetime
import gc
import json
import random
import re
import time
import uuid

import pytest

from quiesce.replay.patches import clocks
from quiesce.replay.steps import step
from quiesce.storage.journal.records import OLDER_FORM
from tests.gym_world import GymHarness, fence
from tests.harness.tally import Tally
from tests.unit.quiesce.replay.support import ASK, restored, saved_at_the_model


async def test_a_step_runs_once_and_its_result_is_replayed(tmp_path):
    done = Tally()

    @step
    async def draws(n):
        await asyncio.sleep(0)
        done.append(n)
        return random.random(), n

    @step
    def fails():
        done.append("fails")
        raise LookupError("gone")

    async def loop(task, http):
        drawn = await asyncio.gather(draws(1), draws(1), draws(2))
        with pytest.raises(LookupError, match="gone"):
            fails()
        await http.post("http://policy/v1/chat/completions", json=ASK)
        return drawn

    world = GymHarness(tmp_path, loop)
    running, snapshot, saved = await saved_at_the_model(world)
    await world.release(fence(1))
    whole = (await running).json()["result"]
    again = await restored(tmp_path, loop, snapshot, saved)
    assert again.result == whole
    assert [n for _, n in whole] == [1, 1, 2]
    assert done.items == [1, 1, 2, "fails"]


def test_outside_a_run_a_step_is_a_plain_call():
    @step
    def plain(n):
        return (n,)

    assert plain(1) == (1,)


async def test_clocks_and_randomness_are_real_outside_a_run(tmp_path):
    async def loop(task, http):
        return [time.time(), random.random(), str(uuid.uuid4())]

    world = GymHarness(tmp_path, loop)
    before = time.time()
    at = (await world.run()).result[0]
    assert before <= at <= time.time()
    random.seed(1)
    first = random.random()
    random.seed(1)
    assert random.random() == first
    assert isinstance(datetime.datetime.now(), datetime.datetime)
    assert type(datetime.datetime.now()) is datetime.datetime


async def test_finalizers_called_by_the_garbage_collector_are_outside_the_run(tmp_path):
    """A finalizer can run at any time, and for the garbage of any run."""
    asked = []

    class Garbage:
        def __del__(self):
            asked.append(clocks.current_sources())

    async def loop(task, http):
        cycle = Garbage()
        cycle.itself = cycle
        del cycle
        gc.collect()
        return clocks.current_sources() is not None

    assert (await GymHarness(tmp_path, loop).run()).result is True
    assert asked == [None]


@pytest.mark.parametrize("place", [0, 99], ids=["first", "last"])
async def test_gc_callbacks_are_outside_the_run(tmp_path, place):
    """Some callbacks time the collector. The run's clock must not depend on when it collects."""
    asked = []

    def watch(phase, info):
        asked.append(clocks.current_sources())

    async def loop(task, http):
        gc.collect()
        return clocks.current_sources() is not None

    gc.callbacks.insert(place, watch)
    try:
        assert (await GymHarness(tmp_path, loop).run()).result is True
    finally:
        gc.callbacks.remove(watch)
    assert set(asked) == {None}


async def test_a_journal_in_an_older_format_is_rejected_with_a_clear_error(tmp_path):
    """The error tells someone who has upgraded what to do (W19)."""

    async def loop(task, http):
        await http.post("http://policy/v1/chat/completions", json=ASK)

    _, snapshot, _ = await saved_at_the_model(GymHarness(tmp_path, loop))
    journal = next((tmp_path / snapshot).rglob("journals.jsonl"))
    world = GymHarness(tmp_path, loop)
    lines = [json.loads(line) for line in journal.read_text().splitlines()]
    for line in lines:
        line["entries"] = line.pop("journal")["entries"]
    with pytest.raises(ValueError, match=re.escape(OLDER_FORM)):
        world.agent.check(
            lambda name: iter(
                lines
                if name == "journals"
                else map(json.loads, (journal.parent / f"{name}.jsonl").read_text().splitlines())
            )
        )
