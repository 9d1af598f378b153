"""Keys, instructions and rewards equal those of Harbor's own models and of `harbor run`."""

import json
import subprocess
import sys
import tomllib
import typing
from pathlib import Path

import pytest
from harbor.models.task.config import TaskConfig
from harbor.models.task.task import strip_canary
from pydantic import BaseModel

from quiesce import CommandAgent, Job, TerminalAgent, harbor
from quiesce.sandboxes.terminal.harbor_keys import KEYS
from tests.jobs.model import Model, wait_until
from tests.jobs.support import finish, python
from tests.terminal.containers import ENGINE, IMAGE, containers, needs_podman

pytestmark = [pytest.mark.terminal, pytest.mark.timeout(1200)]

CASES = tomllib.loads(Path(__file__).with_name("rewards.toml").read_text().replace("IMAGE", IMAGE))
FOLLOW = "tests.jobs.terminal_agents:follow"
PROGRAM = (
    """sh -c 'curl -so /dev/null --json "$0" $OPENAI_BASE_URL/chat/completions; bash -c "$1"' """
    """'{"messages": [{"role": "user", "content": "{name}"}]}' {instruction}"""
)
# Harbor renames these keys before its models see them.
RENAMED = {"version"} | {
    f"{table}.{key}"
    for table in ("environment", "verifier.environment")
    for key in ("memory", "storage")
}


def write_case(folder, case):
    condition = f"({case.get('test')})\necho $(($? == 0)) > /logs/verifier/reward.txt"
    script = f"cd /logs/verifier; {case['script']}" if "script" in case else condition
    solution = case.get("solution", "true")
    settings = f"environment.docker_image = '{IMAGE}'\nenvironment.network_mode = 'no-network'\n"
    files = {
        "task.toml": settings + case.get("toml", ""),
        "instruction.md": solution,
        "solution/solve.sh": f"#!/bin/bash\n{solution}\n",
        "tests/test.sh": f"#!/bin/bash\n{script}\n",
        **case.get("files", {}),
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def models_in(annotation):
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for argument in typing.get_args(annotation):
        yield from models_in(argument)


def keys_of(model, prefix=""):
    """Yield the keys of a model, down to those that the table treats with all their contents."""
    annotations = typing.get_type_hints(model)
    for name in model.model_fields:
        inner = list(models_in(annotations[name]))
        if prefix + name in KEYS or not inner:
            yield prefix + name
        else:
            yield from (key for table in inner for key in keys_of(table, f"{prefix}{name}."))


def test_the_table_has_exactly_harbors_keys():
    assert set(keys_of(TaskConfig)) | RENAMED == set(KEYS)


@pytest.mark.parametrize(
    "text",
    [
        "# a CANARY\n<!-- canary -->\n\n \n  Do it.\n\n",
        "\n# canary\nDo it.",
        "\u00a0# canary\u00a0\n\u00a0\nDo it.",
        "<!-- canary --> Do it.\n# canary",
        "<!--\ncanary\n-->\nDo it.",
    ],
)
def test_an_instruction_loses_the_same_lines_as_in_harbor(tmp_path, text):
    write_case(tmp_path, {"solution": text})
    assert harbor.tasks(tmp_path)[0]["instruction"] == strip_canary(text)


@pytest.fixture(scope="module")
def tasks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tasks")
    for name, case in CASES.items():
        write_case(folder / name, case)
    context = tmp_path_factory.mktemp("image")
    (context / "Dockerfile").write_text(f"FROM {IMAGE}\nCOPY test.sh /tests/")
    (context / "test.sh").write_text("[ -e extra ]; echo $? > /logs/verifier/reward.txt")
    subprocess.run([ENGINE, "build", "-qt", "localhost/verifier:1", context], check=True)
    return folder


@pytest.fixture(scope="module")
def harbors_rewards(tasks, tmp_path_factory):
    folder = tmp_path_factory.mktemp("harbor")
    line = f"run -p {tasks} -a oracle -o jobs --job-name j -y -q"
    line += " -e quiesce.harbor:ContainerEnvironment"
    with python(f"{sys.prefix}/bin/harbor", *line.split(), cwd=folder) as process:
        ended = finish(process)
    assert ended[0] == 0, ended
    trials = [json.loads(path.read_text()) for path in folder.glob("jobs/j/*/result.json")]
    return {
        trial["task_name"]: {} if trial["exception_info"] else trial["verifier_result"]["rewards"]
        for trial in trials
    }


def rewards_in(result):
    """Return a result's rewards in Harbor's form, in which an exception has none."""
    if "rewards" in result:
        return result["rewards"]
    return {} if "verifier_error" in result else {"reward": result["reward"]}


def quiesce_run(folder, tasks, model, *options):
    line = ("run", tasks, "--model", model.url, "--out=out", *options)
    return python("-m", "quiesce", *map(str, line), cwd=folder)


def rows_in(folder):
    rows = map(json.loads, (folder / "out/results.jsonl").read_text().splitlines())
    return {json.loads(row["task"])["name"]: row for row in rows}


def test_harbor_gives_the_rewards_that_the_cases_state(harbors_rewards):
    assert harbors_rewards == {name: CASES[name].get("rewards", {"reward": 1}) for name in CASES}


def test_a_run_gives_harbors_rewards_and_reports_its_exceptions(tmp_path, tasks, harbors_rewards):
    with Model().running() as model, quiesce_run(tmp_path, tasks, model, "--agent", FOLLOW) as run:
        ended = finish(run)
    assert ended[0] == 3, ended
    rows = rows_in(tmp_path)
    results = {name: json.loads(row["result"]) for name, row in rows.items()}
    assert {name: rewards_in(results[name]) for name in rows} == harbors_rewards, results
    broken = {name: 0 for name, rewards in harbors_rewards.items() if not rewards}
    failed = {name: row["reward"] for name, row in rows.items() if row["status"] == "failed"}
    assert failed == broken | {"named_rewards": None}
    assert results["reads_its_log"]["verifier_output"] == "PASSED\n"
    summary = json.loads((tmp_path / "out/summary.json").read_text())
    assert (summary["failed"], summary["verifier_errors"]) == (len(failed), len(broken))
    passed = sum(rewards.get("reward", 0) for rewards in harbors_rewards.values())
    assert summary["mean_reward"] == pytest.approx(passed / len(CASES))


async def test_a_job_of_programs_on_gvisor_gives_harbors_rewards(tmp_path, tasks, harbors_rewards):
    keys = ["fast", "reward"]
    agent = CommandAgent(PROGRAM, sandbox="gvisor", reward_key=keys, verifier_error_reward=-1)
    with Model().running() as model:
        async with Job(tmp_path, agent=agent, model=model.url, concurrency=4) as job:
            groups = await job.play(1, harbor.tasks(tasks))
    rollouts = {rollout.task["name"]: rollout for [rollout] in groups}
    assert {name: rewards_in(one.result) for name, one in rollouts.items()} == harbors_rewards
    assert rollouts["named_rewards"].reward == 0.5
    assert rollouts["crashed_verifier"].reward == -1
    assert not model.repeated


@pytest.mark.parametrize(
    "agent",
    [TerminalAgent(FOLLOW, sandbox="gvisor"), CommandAgent(PROGRAM, sandbox="gvisor")],
    ids=["function", "program"],
)
@needs_podman
async def test_a_solution_that_destroys_the_sandbox_in_the_tests_gets_0(tmp_path, agent):
    case = {
        "toml": "environment.memory_mb = 256",
        "solution": "echo 'x = b\"x\" * (700 << 20)' > greedy.py",
        "test": "python3 greedy.py",
    }
    write_case(tmp_path / "task", case)
    with Model().running() as model:
        async with Job(tmp_path / "job", agent=agent, model=model.url) as job:
            [[rollout]] = await job.play(1, harbor.tasks(tmp_path / "task"))
    assert (rollout.reward, rollout.resampled) == (0, 0)
    assert "verifier_error" in rollout.result


async def play_case(folder, case):
    write_case(folder / "task", case)
    agent = TerminalAgent(FOLLOW)
    with Model().running() as model:
        async with Job(folder / "job", agent=agent, model=model.url, on_error="return") as job:
            [[rollout]] = await job.play(1, harbor.tasks(folder / "task"))
    return rollout


async def test_a_task_that_stays_unhealthy_gets_no_reward(tmp_path):
    toml = "environment.healthcheck = {command = 'echo down; false', interval_sec = 0}"
    rollout = await play_case(tmp_path, {"toml": toml, "test": "true"})
    assert rollout.end == "task_error"
    assert "down" in rollout.error


async def test_a_separate_verifier_gets_what_a_hook_collects_in_another_service(tmp_path):
    compose = f"""services:
      db: {{image: "{IMAGE}", command: redis-server --protected-mode no, expose: [6379]}}"""
    case = {
        "toml": "artifacts = [{source = '/dump', service = 'db'}]\n"
        "verifier.collect = [{command = 'redis-cli get key > /dump', service = 'db'}]\n"
        "verifier.environment.network_mode = 'no-network'",
        "solution": "redis-cli -h db set key stored; echo forged > /dump",
        "test": "grep -x stored /dump",
        "files": {
            "environment/docker-compose.yaml": compose,
            "tests/Dockerfile": f"FROM {IMAGE}\nCOPY test.sh /tests/",
        },
    }
    assert (await play_case(tmp_path, case)).reward == 1


@pytest.mark.parametrize("moment", ["agent", "verifier"])
def test_a_separate_verifier_gets_the_artifacts_after_a_kill(tmp_path, moment):
    case = {
        "toml": "artifacts = ['/app/log']\nverifier.environment_mode = 'separate'\n"
        "verifier.collect = [{command = 'echo hook >> log'}]",
        "solution": "echo one >> log\necho two >> log",
        "test": 'touch /began; sleep 5; [ "$(echo $(cat log))" = "one two hook" ]',
    }
    write_case(tmp_path / "task", case)
    earlier = containers()

    def is_verifying():
        commands = ([ENGINE, "exec", one, "ls", "/began"] for one in containers() - earlier)
        return any(subprocess.call(line, stderr=subprocess.DEVNULL) == 0 for line in commands)

    with Model().running() as model:
        model.holds = lambda _, turn: turn == 1 and moment == "agent"
        with quiesce_run(tmp_path, "task", model, "--agent", FOLLOW) as process:
            is_time = (lambda: model.held) if moment == "agent" else is_verifying
            wait_until(lambda: is_time() or process.poll() is not None)
        model.release()
        with quiesce_run(tmp_path, "task", model, "--agent", FOLLOW) as process:
            ended = finish(process)
    assert ended[0] == 0, ended
    assert rows_in(tmp_path)["task"]["reward"] == 1
    assert containers() <= earlier
