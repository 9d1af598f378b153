"""Forks of programs and terminals, and programs whose sandbox dies, on real engines."""

import asyncio
import math
import subprocess

import pytest

from quiesce import Job, harbor
from tests.jobs.model import served
from tests.program_world import until
from tests.terminal.tasks import SolvingModel, write_tasks
from tests.terminal.trainer import agent_for

pytestmark = [pytest.mark.terminal, pytest.mark.timeout(600)]


def podman(*arguments):
    return set(subprocess.check_output(["podman", *arguments], text=True, timeout=120).split())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["program", "loop"])
@pytest.mark.parametrize(
    ("sandbox", "task"), [("gvisor", "api-token"), ("container", "git-recover")]
)
async def test_forks_finish_the_task_of_their_parent(tmp_path, kind, sandbox, task):
    write_tasks(tmp_path, [task])
    with served(model := SolvingModel()) as url:
        agent = agent_for(kind, sandbox, url, forkable=True)
        async with Job(tmp_path / "job", agent=agent, model=url) as job:
            [[parent]] = await job.play(1, harbor.tasks(tmp_path / task))
            model.earliest.clear()
            forks = await job.fork(parent, turn=3, n=2)
    assert [rollout.reward for rollout in (parent, *forks)] == [1, 1, 1]
    assert [fork.row["shared"] for fork in forks] == [[1, 1, 1, 0, 0, 0, 0]] * 2
    assert model.earliest == {task: 3}


async def test_a_program_continues_when_its_container_is_killed(tmp_path):
    write_tasks(tmp_path, [task := "git-recover"])
    with served(model := SolvingModel()) as url:
        model.limit, others = 4, podman("ps", "-q")
        agent = agent_for("program", "container", url)
        async with Job(tmp_path / "job", agent=agent, model=url) as job:
            playing = asyncio.create_task(job.play(1, harbor.tasks(tmp_path / task)))
            await until(lambda: model.waiting or playing.done())
            model.earliest.clear()
            podman("kill", *podman("ps", "-q") - others)
            model.limit = math.inf
            [[rollout]] = await playing
    assert (rollout.reward, rollout.turns, len(rollout.row["recovered_at"])) == (1, 7, 1)
    assert model.earliest[task] >= 4
