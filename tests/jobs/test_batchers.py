"""A conversation that passes between rollouts marks them, whatever has carried it (W77)."""

import asyncio
import os
import signal

import pytest

from quiesce import Job
from tests.jobs.batching_agents import assistant, batched, ordinary, prompts, user
from tests.jobs.model import reply_to, until
from tests.jobs.support import descendants

LEADERS = {
    "alternating": [0, 1, 0],
    "leader ends first": [0, None],
    "follower ends first": [None, 0],
}


@pytest.fixture
def pairs(model, tmp_path, monkeypatch):
    monkeypatch.setenv("MODEL_URL", model.url)
    usual = {"model": model.url, "group_size": 2, "on_error": "return"}
    return lambda agent: Job(tmp_path / "job", agent=agent, **usual)


def marks(groups):
    return [[it.error or it.uncertain_turns for it in group] for group in groups]


async def kill_worker(job, model, held):
    await until(lambda: len(model.held) == held)
    await job.save()
    [worker] = [pid for pid, name in descendants(os.getpid()).items() if name == "agent/0"]
    os.kill(worker, signal.SIGKILL)
    model.release()


@pytest.mark.parametrize("way", ["event", "condition", "queue", "polling"])
async def test_a_conversation_that_another_rollout_serves_marks_both(pairs, way):
    tasks = [{"name": name, "way": way, "leaders": leaders} for name, leaders in LEADERS.items()]
    async with pairs(batched) as job:
        assert marks(await job.play(1, tasks)) == [[True, True]] * len(tasks)


async def test_a_single_prompt_that_another_rollout_serves_marks_both(pairs):
    async with pairs(prompts) as job:
        for step, way in enumerate(["event", "condition"], 1):
            assert marks(await job.play(step, [{"way": way}])) == [[True, True]], way


async def test_the_mark_survives_a_kill(pairs, model):
    task = {"name": "killed", "way": "polling", "leaders": [0, None], "ends_alone": True}
    model.holds = lambda prompt, _: prompt == "alone"
    async with pairs(batched) as job:
        playing = asyncio.create_task(job.play(1, [task]))
        await until(lambda: sum(len(body["messages"]) == 1 for *_, body in model.requests) >= 4)
        await kill_worker(job, model, held=1)
        assert marks(await playing) == [[True, True]]


@pytest.mark.parametrize("is_killed", [False, True])
async def test_rollouts_with_equal_turns_of_their_own_stay_unmarked(pairs, model, is_killed):
    tasks = [{"way": way} for way in ("semaphore", "barrier", "sleep", "few-shot")]
    tasks += [{"way": way, "forgets": True} for way in ("semaphore", "sleep")]
    history = [user("sleep 0"), assistant(reply_to(["sleep 0"]))]
    model.holds = lambda prompt, turn: is_killed and (prompt, turn) == ("barrier 0", 2)
    async with pairs(ordinary) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        if is_killed:
            await kill_worker(job, model, held=1)
        groups = await playing
        groups += await job.play(2, [{"way": "continued", "history": history}])
    assert marks(groups) == [[False, False]] * 7
