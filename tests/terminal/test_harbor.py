"""Harbor's own command, its Terminus-2 and its task format, on real containers."""

import asyncio
import json
import random
import re
import subprocess
import sys

import pytest
from starlette.requests import Request
from starlette.responses import Response

from quiesce import Job, TerminalAgent, harbor
from quiesce.models.apis.scripted import response_to
from quiesce.rollouts import ToolCall
from quiesce.sandbox import ExecResult
from quiesce.sandboxes.terminal import commands
from tests.jobs.model import Model, served, until, wait_until
from tests.jobs.support import finish, python
from tests.terminal.containers import (
    ENGINE,
    IMAGE,
    MINI_FOLDERS,
    containers,
    needs_podman,
    needs_tun,
)
from tests.terminal.support import HARBOR, trial_result

pytestmark = [pytest.mark.terminal, pytest.mark.timeout(1200)]
RANDOM = "$(shuf -i 1-999999999 -n 1)"
# Harbor takes many seconds to start, so tests with this marker run only with SAMPLE=all.
rarely = pytest.mark.sampled(0)
# The reward needs a value that is only in a process's memory and in the model's history.
START = "mkfifo /pipe; (A={}; echo value=$A=; exec >/x 2>&1; while :; do echo $A >/pipe; done &)"
TEST = '[ "$(timeout 60 head -1 /pipe) once given" = "$(echo $(cat answer log seed))" ]'
# This succeeds if a user other than root can write in Harbor's log folders.
WRITE_LOGS = "setpriv --reuid=65534 touch /logs/agent/a /logs/verifier/a /logs/artifacts/a"


def write_task(folder, test=TEST, instruction="Do it.", timeout_s=3600, image=True):
    files = {
        "instruction.md": instruction,
        "task.toml": f"[agent]\ntimeout_sec = {timeout_s}\n"
        '[environment]\nnetwork_mode = "no-network"\n' + f'docker_image = "{IMAGE}"\n' * image,
        "environment/seed": "given\n",
        "tests/test.sh": f"#!/bin/bash\n{test}\necho $(($? == 0)) > /logs/verifier/reward.txt\n",
    } | ({} if image else {"environment/Dockerfile": f"FROM {IMAGE}\nCOPY seed .\n"})
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


class TypingModel:
    """Answers Terminus-2 and mini-swe-agent. It waits for each step's output before the next."""

    def __init__(self):
        self.value, self.holds, self.is_holding, self.answered = RANDOM, True, False, []

    async def __call__(self, scope, receive, send):
        request = Request(scope, receive)
        body = await request.json()
        said = str([message for message in body["messages"] if message["role"] == "assistant"])
        seen = str([message for message in body["messages"] if message["role"] != "assistant"])
        value = "".join(re.findall(r"value=([\w-]+)=", seen)[:1])
        lines = [START.format(self.value), "echo once >> log", f"echo {value} > answer"]
        step = sum(f"step$(({number}))" in said for number in range(3))
        is_ready = not step or f"step{step - 1}" in seen
        while self.holds and step == 2 and is_ready:
            self.is_holding = True
            await asyncio.sleep(0.02)
            if await request.is_disconnected():
                self.is_holding = False
                return
        line = f"{lines[step]}; echo step$(({step}))\n" if is_ready and step < 3 else ""
        self.answered += [step] * bool(line)
        if body.get("tools"):
            command = line or "echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT"
            action = ToolCall("bash", command=command)
        else:
            keys, is_done = [{"keystrokes": line, "duration": 0.5}], is_ready and not line
            action = json.dumps(
                {"analysis": "", "plan": "", "commands": keys, "task_complete": is_done}
            )
        reply = response_to(scope["path"], body, action, len(body["messages"]))
        await Response(reply.content, media_type="application/json")(scope, receive, send)


@pytest.fixture
def typist(monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "unused-key")
    model = TypingModel()
    with served(model) as url:
        model.url = f"{url}/v1"
        yield model
        model.holds = False


def harbor_run(folder, model, agent, environment):
    line = f"run -p task -m openai/m -o jobs --job-name j -y -q -a {agent}"
    line += f" -e quiesce.harbor:{environment}Environment"
    if agent == "terminus-2":
        line += f" --ak api_base={model.url}"
        if environment == "Container":  # On a busy machine, asciinema drops the first keys.
            line += " --ak record_terminal_session=false"
    else:
        line += f" --ak skip_install=true --ae PATH={sys.prefix}/bin:/usr/bin:/bin"
        line += f" --ae OPENAI_BASE_URL={model.url} --ae LITELLM_LOCAL_MODEL_COST_MAP=True"
        line += f" --ek read_only={json.dumps(MINI_FOLDERS, separators=',:')}"
    return python(HARBOR, *line.split(), cwd=folder)


def wait_for(process, condition):
    wait_until(lambda: condition() or process.poll() is not None)
    assert process.poll() is None, finish(process)


def kill_and_resume(folder, model, agent, environment):
    with harbor_run(folder, model, agent, environment) as process:
        wait_for(process, lambda: model.is_holding)
    wait_until(lambda: not model.is_holding)
    model.holds = False
    with python(HARBOR, "job", "resume", "-p", "jobs/j", cwd=folder) as process:
        return trial_result(folder, process)


@pytest.mark.parametrize(
    ("agent", "environment", "value", "repeats"),
    [
        ("terminus-2", "Gvisor", RANDOM, False),
        pytest.param("mini-swe-agent", "Gvisor", RANDOM, False, marks=rarely),
        pytest.param("mini-swe-agent", "Container", "7", False, marks=rarely)
        if ENGINE == "podman"
        else ("mini-swe-agent", "Docker", "7", False),
        pytest.param("terminus-2", "Container", RANDOM, True, marks=rarely),
    ],
)
def test_a_resumed_job_continues_its_trial(typist, tmp_path, *, agent, environment, value, repeats):
    write_task(tmp_path / "task")
    typist.value, before = value, containers()
    assert kill_and_resume(tmp_path, typist, agent, environment) == (1, None)
    assert (typist.answered != [0, 1, 2]) == repeats
    assert containers() <= before


@rarely
@needs_tun
@needs_podman
def test_a_task_with_harbors_defaults_has_a_network_and_continues(typist, tmp_path):
    write_task(task := tmp_path / "task", f"grep eth0 /proc/net/route && {TEST}", image=False)
    (task / "task.toml").write_text("")
    # The build uses no network, because a bridge would need iptables.
    recipe = f"FROM {IMAGE}\nRUN --network=none echo given > seed\n"
    (task / "environment/Dockerfile").write_text(recipe)
    assert kill_and_resume(tmp_path, typist, "terminus-2", "Gvisor") == (1, None)
    assert typist.answered == [0, 1, 2]


@rarely
def test_a_trial_continues_when_its_container_dies(typist, tmp_path):
    write_task(tmp_path / "task")
    typist.value, before = "7", containers()
    with harbor_run(tmp_path, typist, "mini-swe-agent", "Container") as process:
        wait_for(process, lambda: typist.is_holding)
        subprocess.run([ENGINE, "kill", *containers() - before], check=True)
        typist.holds = False
        assert trial_result(tmp_path, process) == (1, None)
    assert [step for step in typist.answered if step < 2] == [0, 1]


@rarely
@needs_podman
def test_a_trial_is_graded_at_its_time_limit(typist, tmp_path):
    write_task(tmp_path / "task", test="true", timeout_s=2)
    with harbor_run(tmp_path, typist, "mini-swe-agent", "Gvisor") as process:
        assert trial_result(tmp_path, process) == (1, "AgentTimeoutError")


@rarely
@needs_podman
async def test_terminus_continues_in_a_job(typist, tmp_path):
    write_task(tmp_path / "task")
    agent = TerminalAgent(harbor.terminus_2("openai/m", api_base=typist.url), sandbox="gvisor")
    tasks = harbor.tasks(tmp_path / "task")
    async with Job(tmp_path / "job", agent=agent, model=typist.url) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until(lambda: typist.is_holding or playing.done())
        await job.save()
        playing.cancel()
    await until(lambda: not typist.is_holding)
    typist.holds = False
    async with Job(tmp_path / "job", agent=agent, model=typist.url) as job:
        [[rollout]] = await job.play(1, tasks)
    assert (rollout.reward, rollout.result["sandbox_restores"]) == (1, ["memory"])
    assert typist.answered == [0, 1, 2]
    assert rollout.trajectories


async def test_a_download_may_be_larger_than_a_commands_output(tmp_path, monkeypatch):
    from quiesce.integrations.harbor.environment import CommandEnvironment

    class HostEnvironment(CommandEnvironment):
        def __init__(self):
            """Skip Harbor's setup, which a download does not need."""

        async def _run(self, request):
            ended = await asyncio.to_thread(subprocess.run, request.command, capture_output=True)
            tail = ended.stdout[-(1 << 20) :]
            return ExecResult(ended.returncode, tail, ended.stderr, truncated=tail != ended.stdout)

    monkeypatch.setattr(commands, "PIECE_MIB", 1)
    monkeypatch.setattr(commands, "_ARCHIVE", str(tmp_path / "archive"))
    environment = HostEnvironment()
    files = {name: random.randbytes(2_500_000) for name in "ab"}
    for name, data in files.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "large").write_bytes(data)
    await asyncio.gather(
        environment.download_file(f"{tmp_path}/a/large", tmp_path / "out/large"),
        *(environment.download_dir(f"{tmp_path}/{n}", tmp_path / "out" / n) for n in files),
    )
    copies = [(tmp_path / "out" / name / "large").read_bytes() for name in ("", "a", "b")]
    assert copies == [files["a"], files["a"], files["b"]]
    assert not list(tmp_path.glob("archive*"))


def quiesce_run(folder, url, *arguments, status=0):
    with python("-m", "quiesce", "run", *arguments, "--model", url, "--out=out", cwd=folder) as run:
        code, _, err = finish(run)
    assert code == status, err
    lines = map(json.loads, (folder / "out/results.jsonl").read_text().splitlines())
    return sorted(lines, key=lambda line: line["task_index"])


def test_a_folder_of_tasks_is_verified_in_clean_copies(tmp_path):
    test = "grep -q given answer"
    solution = f"{WRITE_LOGS} && cp seed answer; truncate -s 70M large"
    write_task(tmp_path / "tasks/a", test, solution, image=False)
    write_task(tmp_path / "tasks/b", test, "cp /bin/true /usr/bin/grep")
    write_task(tmp_path / "tasks/c", "true", "sleep 600", timeout_s=1)
    write_task(tmp_path / "tasks/d", "exit", "true")
    with Model().running() as model:
        agent = "--agent=tests.jobs.terminal_agents:follow"
        results = quiesce_run(tmp_path, model.url, "tasks", agent, "--clean-copy=/app", status=3)
    assert [line["reward"] for line in results] == [1, 0, 1, 0]
    assert "max_active_s" in str(results[2])
    assert ["verifier_error" in str(line) for line in results] == [False, False, False, True]


@pytest.mark.parametrize(
    "arguments",
    [
        ["task"],
        ["tasks.jsonl", f"--image={IMAGE}", "--clean-copy=/app", "--check=cat answer && ! ls /x"],
    ],
)
def test_a_program_runs_in_a_container_image(tmp_path, arguments):
    write_task(tmp_path / "task", "grep -q choices answer && ls /logs/agent/a", "Hello")
    (tmp_path / "tasks.jsonl").write_text('{"instruction": "Hello"}')
    body = json.dumps({"messages": [{"role": "user", "content": "{instruction}"}]})
    script = f"{WRITE_LOGS}; touch /x; "
    script += 'curl -o answer --json "$0" $OPENAI_BASE_URL/chat/completions'
    with Model().running() as model:
        command = f"--command=sh -c '{script}' '{body}'"
        [result] = quiesce_run(tmp_path, model.url, *arguments, command)
    assert (result["reward"], list(model.calls)) == (1, [("Hello", 0)])
