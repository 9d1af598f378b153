"""Each feature works on each kind of rollout, unless that kind's recorder declares that it cannot.

The manual's table comes from the same declarations, so it is true while this test passes.
"""

import asyncio
import shutil
from collections import Counter
from types import SimpleNamespace
from typing import get_args

import pytest

from quiesce import Refused
from quiesce.rollouts import conversation, read
from quiesce.storage.journal.recorder import RECORDERS, Feature
from quiesce.testing import replay
from tests import sandboxes
from tests.features.agents import TURNS
from tests.features.kinds import KINDS, TASK
from tests.jobs.model import Model, reply_to, until

SAVED_TURNS, BONUS = 3, 100


def total(bonus=0, given=None):
    """Return the reward of an undisturbed rollout. `given` replaces the reply of its third turn."""
    texts, result = [TASK["name"]], 0
    for turn in range(TURNS):
        texts.append(given if given and turn == 2 else reply_to(texts))
        result += int(texts[-1]) + bonus * bool(turn)
        texts.append(f"={result}")
    return result


def turns_generated(model):
    """Return how often each turn was generated since the last call."""
    calls = Counter(turn for _, turn in model.calls.elements())
    model.calls.clear()
    return dict(calls)


async def set_version(engine, version):
    async with engine.paused("weights") as pause:
        await pause.set_policy_version(version)


async def attempt(work):
    """Return the result, or the error with which the request was refused."""
    try:
        return await work()
    except (Refused, TypeError) as error:
        return error


async def crash_and_finish(kind, model, folder):
    """Save in the last turn, restore a copy with new weights, finish the rollout, and fork it."""
    seen = SimpleNamespace(kind=kind, model=model, crashed=folder / "crashed", root=folder / "root")
    model.holds = lambda _, turn: turn == SAVED_TURNS
    async with kind.running(folder / "first") as job:
        await set_version(job.engine, 1)
        playing = asyncio.create_task(job.play())
        await until(lambda: model.held or playing.done())
        while [history.turns for history in await saved(job)] != [SAVED_TURNS]:
            assert not playing.done(), playing.result()
        playing.cancel()
        await asyncio.gather(playing, return_exceptions=True)
    await until(lambda: not model.held)
    model.release()
    (folder / "first").rename(seen.crashed)
    turns_generated(model)
    async with kind.running(shutil.copytree(seen.crashed, seen.root)) as job:
        await set_version(job.engine, 2)
        seen.reward, seen.generated = await job.play(), turns_generated(model)
        seen.versions = job.versions()
        [seen.kept] = await asyncio.to_thread(lambda: list(read(seen.root / "rollouts")))
        seen.fork, seen.fork_generated = await attempt(lambda: job.fork(2)), turns_generated(model)
        seen.given = await attempt(lambda: job.fork(2, action="0"))
    return seen


async def saved(job):
    await asyncio.sleep(0.05)
    await job.engine.save()  # It is skipped while the timer's save is running.
    if not any(job.root.glob("snapshot_*")):
        return []
    return await asyncio.to_thread(lambda: list(read(job.root)))


@pytest.fixture(scope="module", params=KINDS)
def played(request, tmp_path_factory):
    if request.param == "program" and (why := sandboxes.why_no_overlay()):
        pytest.skip(why)
    folder = tmp_path_factory.mktemp(request.param)
    with Model().running() as model:
        seen = asyncio.run(crash_and_finish(KINDS[request.param](model, folder), model, folder))
        seen.lacks = RECORDERS[request.param].lacks
        [seen.unfinished] = read(seen.crashed)
        assert seen.unfinished.journal.kind == request.param
        yield seen


async def has_restore(played, _):
    return (played.reward, played.generated) == (total(), {SAVED_TURNS: 1})


async def has_read(played, _):
    turns = conversation(played.unfinished)["turns"]
    number = reply_to([TASK["name"]])
    assert played.unfinished.task["name"] == TASK["name"]
    assert [[one["text"] for one in turn["messages"]] for turn in turns[:2]] == [
        [TASK["name"]], [f"={number}"],
    ]  # fmt: skip
    assert (turns[0]["reply"][0]["text"], turns[0]["tokens"]["generated"]) == (number, 1)
    return number in turns[0]["calls"][0]["result"]


async def has_times(played, _):
    read_back = conversation(played.kept)
    calls = [call for turn in read_back["turns"] for call in (turn, *turn["calls"])]
    calls = [call for call in calls if call.get("state") != "abandoned"]
    began_s = [call["at_s"] for call in calls]
    assert began_s == sorted(began_s)
    assert all(call["took_s"] >= 0 for call in calls)
    return read_back["began"] is not None and read_back["took_s"] >= began_s[-1] > 0


async def has_versions(played, _):
    return played.versions == [1] * SAVED_TURNS + [2]


async def has_keep(played, _):
    return (played.kept.turns, played.kept.result["reward"]) == (TURNS, total())


async def has_replay_check(played, _):
    turns_generated(played.model)
    for history in (played.unfinished, played.kept):
        verdict = await replay(history, played.kind.replayable(0), limit_s=100)
        assert verdict, str(verdict)
        verdict = await replay(history, played.kind.replayable(BONUS), limit_s=100)
        assert verdict.outcome == "diverges", str(verdict)
    return turns_generated(played.model) == {}


async def has_go_back(played, tmp_path):
    turns_generated(played.model)
    root = shutil.copytree(played.crashed, tmp_path / "root")
    async with played.kind.running(root, BONUS, "go_back") as job:
        assert await job.play() == total(BONUS)
    return turns_generated(played.model) == {2: 1, 3: 1}


async def has_fork(played, _):
    if isinstance(played.fork, Refused):
        assert played.fork.code == "not_forkable"
    return (played.fork, played.fork_generated) == (total(), {2: 1, 3: 1})


async def has_fork_actions(played, _):
    assert isinstance(played.given, Exception) or played.given == total(given="0")
    return not isinstance(played.given, Exception)


@pytest.mark.xdist_group("features")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("feature", get_args(Feature))
async def test_a_feature_works_unless_the_recorder_lacks_it(played, feature, tmp_path):
    assert await globals()[f"has_{feature}"](played, tmp_path) == (feature not in played.lacks)
