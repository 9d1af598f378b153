"""A step in a job behaves as a plain call of its function does (W18)."""

from functools import partial

from quiesce import Job
from tests.jobs import stepping_agents


async def rewards(function, tasks, model, folder):
    agent = partial(function, url=f"{model.url}/v1/chat/completions")
    async with Job(folder, agent=agent, model=model.url, on_error="return") as job:
        return [one.reward for [one] in await job.play(1, tasks)]


async def test_a_step_runs_in_the_thread_that_calls_it(model, tmp_path):
    assert await rewards(stepping_agents.uses_own_thread, [{}], model, tmp_path) == [1]


async def test_a_step_that_exits_ends_only_its_call(model, tmp_path):
    tasks = [{"is_async": False}, {"is_async": True}]
    assert await rewards(stepping_agents.exits, tasks, model, tmp_path) == [1, 1]
