"""A step in a job behaves as a plain call of its function does (W18)."""

from functools import partial

import pytest

from quiesce import Job, Refused
from tests.jobs import stepping_agents
from tests.jobs.crashing import crash, playing
from tests.jobs.model import until


async def rewards(function, tasks, model, folder):
    agent = partial(function, url=f"{model.url}/v1/chat/completions")
    async with Job(folder, agent=agent, model=model.url, on_error="return") as job:
        return [one.reward for [one] in await job.play(1, tasks)]


async def test_a_step_runs_in_the_thread_that_calls_it(model, tmp_path):
    assert await rewards(stepping_agents.uses_own_thread, [{}], model, tmp_path) == [1]


async def test_a_step_that_exits_ends_only_its_call(model, tmp_path):
    tasks = [{"is_async": False}, {"is_async": True}]
    assert await rewards(stepping_agents.exits, tasks, model, tmp_path) == [1, 1]


@pytest.fixture
def shop(model):
    agent = partial(stepping_agents.fills_basket, url=f"{model.url}/v1/chat/completions")
    return partial(Job, agent=agent, model=model.url)


async def test_a_step_that_changes_its_closure_gives_the_same_reward_after_a_crash(
    model, tmp_path, shop
):
    async with shop(tmp_path / "run") as job, playing(job, model, held=1, tasks=[{}]):
        folder = crash(tmp_path / "run")
    await until(lambda: not model.held)
    model.release()
    async with shop(folder) as job:
        [[rollout]] = await job.play(1, [{}])
    assert (rollout.reward, rollout.doubtful, model.repeated) == (2, False, set())


async def test_such_a_rollout_is_forked_only_before_that_step(tmp_path, shop):
    async with shop(tmp_path) as job:
        [[parent]] = await job.play(1, [{}])
        [fork] = await job.fork(parent, 1, n=1)
        assert (fork.reward, fork.doubtful) == (2, False)
        with pytest.raises(Refused, match="buy") as refusal:
            await job.fork(parent, 2, n=1)
    assert refusal.value.code == "not_forkable"


async def test_such_a_rollout_keeps_its_reward_when_it_is_rescored(model, tmp_path, shop):
    async with shop(tmp_path) as job:
        await job.play(1, [{}])
    async with shop(tmp_path, rescore=True) as job:
        [[rollout]] = await job.play(1, [{}])
    assert (rollout.reward, rollout.doubtful, model.repeated) == (2, False, set())
