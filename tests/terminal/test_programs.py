"""Forks of programs and terminals, and programs whose sandbox dies, on real engines."""

import asyncio
import json
import math
import subprocess

import pytest

from quiesce import CommandAgent, Job, harbor
from quiesce.sandbox import ContainerSandbox, GvisorSandbox
from tests.jobs.model import Model, served
from tests.program_world import until
from tests.terminal.containers import ENGINE, IMAGE
from tests.terminal.tasks import SolvingModel, write_tasks
from tests.terminal.trainer import agent_for

pytestmark = [pytest.mark.terminal, pytest.mark.timeout(600)]


def engine(*arguments):
    return set(subprocess.check_output([ENGINE, *arguments], text=True, timeout=120).split())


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
        model.limit, others = 4, engine("ps", "-q")
        agent = agent_for("program", "container", url)
        async with Job(tmp_path / "job", agent=agent, model=url) as job:
            playing = asyncio.create_task(job.play(1, harbor.tasks(tmp_path / task)))
            await until(lambda: model.waiting or playing.done())
            model.earliest.clear()
            engine("kill", *engine("ps", "-q") - others)
            model.limit = math.inf
            [[rollout]] = await playing
    assert (rollout.reward, rollout.turns, len(rollout.row["recovered_at"])) == (1, 7, 1)
    assert model.earliest[task] >= 4


@pytest.mark.parametrize("daemon", ["", "python3 -m http.server 2> /dev/null &"])
async def test_a_restored_program_has_the_effects_of_its_entry_point_once(tmp_path, daemon):
    write_tasks(tmp_path, [task := "git-recover"])
    start = f'echo ran >> ~/.starts; {daemon} sleep 1; exec "$@"'
    compose = {"services": {"main": {"entrypoint": ["sh", "-c", start.replace("$", "$$"), "sh"]}}}
    (tmp_path / task / "environment/docker-compose.yaml").write_text(json.dumps(compose))
    (tmp_path / task / "environment/Dockerfile").write_text(f"FROM {IMAGE}\nCOPY . .")
    config = (tmp_path / task / "task.toml").read_text()
    (tmp_path / task / "task.toml").write_text(config.replace(f'docker_image = "{IMAGE}"', ""))
    with (tmp_path / task / "tests/test.sh").open("a") as tests:
        tests.write("cat ~/.starts; curl -so /dev/null localhost:8000 && echo served")
    with served(model := SolvingModel()) as url:
        model.limit, others = 4, engine("ps", "-q")
        agent = agent_for("program", "container", url)
        async with Job(tmp_path / "job", agent=agent, model=url) as job:
            playing = asyncio.create_task(job.play(1, harbor.tasks(tmp_path / task)))
            await until(lambda: model.waiting or playing.done())
            model.earliest.clear()
            engine("kill", *engine("ps", "-q") - others)
            model.limit = math.inf
            [[rollout]] = await playing
    assert (rollout.reward, len(rollout.row["recovered_at"])) == (1, 1)
    assert rollout.result["verifier_output"].endswith("\nran\n" + "served\n" * bool(daemon))
    assert model.earliest[task] >= 4


ONE_TURN = """
import json, os, sys, urllib.request
body = json.dumps({"messages": [{"role": "user", "content": sys.argv[1]}]}).encode()
urllib.request.urlopen(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body).read()
os.system(sys.argv[1])
"""


@pytest.mark.parametrize(
    ("kind", "line", "end"),
    [
        (GvisorSandbox, "python3 -c 'bytes([1]) * (700 << 20)'", "crash"),
        (ContainerSandbox, "kill -9 -1", "crash"),
        (ContainerSandbox, "rm -r /app", "result"),
    ],
)
async def test_a_program_that_destroys_its_sandbox_gets_no_other_try(tmp_path, kind, line, end):
    options = {"sandbox": kind(IMAGE, memory_bytes=256 << 20)}
    agent = CommandAgent(["python3", "-c", ONE_TURN, line], check="true", options=options)
    with Model().running() as model:
        async with Job(
            tmp_path / "job", agent=agent, model=model.url, workers=1, on_error="return"
        ) as job:
            [[rollout]] = await job.play(1, [{}])
    assert (rollout.end, len(rollout.trajectories), model.calls.total()) == (end, 1, 1)
    assert not rollout.result or rollout.reward == 0


async def test_the_time_limit_of_a_job_ends_a_program(tmp_path):
    agent = CommandAgent(["python3", "-c", ONE_TURN, "sleep 9999"], image=IMAGE, check="true")
    with Model().running() as model:
        async with Job(
            tmp_path / "job", agent=agent, model=model.url, workers=1, timeout_s=10
        ) as job:
            [[rollout]] = await job.play(1, [{}])
    assert rollout.result["limit"] == "max_active_s"
