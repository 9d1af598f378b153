"""A restart with a corrected grader gives the corrected rewards, or marks the old ones."""

import json
import re
import shutil
import sys
import zlib
from functools import partial

import pytest

from quiesce import CommandAgent, Job
from quiesce.jobs.launching.user_code import WorkerCode
from quiesce.rollouts import read
from tests.jobs.model import reply_to, wait_until
from tests.jobs.run_folder import Folder
from tests.jobs.support import finish, python

AGENT = """
import os
import httpx, quiesce.gym
from grader import grade

graded_in_a_step = quiesce.gym.step(lambda number: grade(number))

async def ask(text):
    async with httpx.AsyncClient(timeout=None, verify=False) as http:
        body = {"messages": [{"content": text}]}
        reply = await http.post(os.environ["MODEL"] + "/v1/chat/completions", json=body)
    return int(reply.json()["choices"][0]["message"]["content"])

async def run(task):
    name = task["name"]
    if name == "step":
        return graded_in_a_step(await ask(name)) + 0 * await ask("more")
    if name == "sign":  # Every positive factor gives the same reward, until the task wants more.
        graded = graded_in_a_step(await ask(name)) + 0 * await ask("more")
        return graded if os.path.exists("exact") else 1
    if name == "key":
        return await ask(name) * int(open("key.txt").read())
    if name == "prompt":
        await ask(f"prompt {grade(1)}")
    number = await ask(name)
    if name == "slow":
        await ask("more")
    if name == "raises":
        1 / (grade(1) - 1)
    return grade(number)
"""
TRAINER = """
import json, os, sys, quiesce
from agent import run

way, names, options = json.loads(sys.argv[1])
tasks = [{"name": name} for name in names]
options |= {"tasks": tasks} if way == "stream" else {}
with quiesce.BlockingJob("job", agent=run, model=os.environ["MODEL"], **options) as job:
    if way == "stream":
        groups = next(job.stream(len(tasks), keep=lambda group: True))
    else:
        groups = job.play(1, tasks)
    ends = {one.task["name"]: [one.row.get("reward"), one.old_code] for [one] in groups}
    print(json.dumps([ends, job.metrics()["marks/old_code"]]))
"""


def number(name):
    return int(reply_to([name]))


def write_code(folder, factor):
    (folder / "agent.py").write_text(AGENT)
    (folder / "train.py").write_text(TRAINER)
    (folder / "grader.py").write_text(f"def grade(number):\n    return {factor} * number\n")


def start(folder, model, factor, names, way="play", **options):
    write_code(folder, factor)
    arguments = json.dumps([way, names, {"on_error": "return", **options}])
    return python("-B", "train.py", arguments, cwd=folder, env={"MODEL": model.url})


def train(*arguments, **options):
    """Return the reward and the mark of each task's rollout, and what the job has logged."""
    with start(*arguments, **options) as process:
        code, out, err = finish(process)
    assert code == 0, err
    ends, share = json.loads(out)
    assert share == sum(is_marked for _, is_marked in ends.values()) / len(ends)
    return ends, err


@pytest.mark.parametrize("way", ["play", "stream"])
def test_old_rewards_are_marked_until_they_are_rescored(tmp_path, model, way):
    again = partial(train, tmp_path, model, names=["plain", "raises", "prompt"], way=way)
    old = {"plain": number("plain"), "raises": None, "prompt": number("prompt")}
    assert again(1)[0] == {name: [reward, False] for name, reward in old.items()}
    calls = model.calls.total()

    ends, log = again(10)
    assert ends == {name: [reward, True] for name, reward in old.items()}
    assert "rescore=True" in log

    fixed = {name: [10 * number(name), False] for name in ("plain", "raises")}
    fixed["prompt"] = [old["prompt"], True]  # It would need another reply.
    assert again(10, rescore=True)[0] == fixed
    assert again(10)[0] == fixed
    assert model.calls.total() == calls
    assert {"reward": 10 * number("plain")} in [
        one.result for one in read(tmp_path / "job/rollouts")
    ]


@pytest.mark.parametrize("is_forged", [False, True])
def test_a_signed_job_rescores_only_what_it_has_signed(tmp_path, model, monkeypatch, is_forged):
    monkeypatch.setenv("QUIESCE_KEY", "a key that is long enough to sign snapshots")
    again = partial(train, tmp_path, model, names=["plain"])
    again(1)
    if is_forged:  # A stranger can give a changed line its checksum, but not its signature.
        [file] = (tmp_path / "job/rollouts").glob("*.jsonl")
        members = file.read_bytes().rpartition(b',"crc32"')[0].replace(b'"agent":', b'"agent": ')
        file.write_bytes(b'%b,"crc32":"%08x"}\n' % (members, zlib.crc32(members)))
    assert len(list(read(tmp_path / "job/rollouts"))) == 1
    expected = [number("plain"), True] if is_forged else [10 * number("plain"), False]
    assert again(10, rescore=True)[0] == {"plain": expected}
    assert model.calls.total() == 1


def test_a_fix_in_a_step_needs_its_calls_again(tmp_path, model):
    again = partial(train, tmp_path, model, names=["step"])
    again(1)
    assert again(10, rescore=True)[0] == {"step": [number("step"), True]}
    assert again(10, rescore="rerun_tools")[0] == {"step": [10 * number("step"), False]}
    # A later rescoring never goes back to the first result of the step.
    assert again(20, rescore=True)[0] == {"step": [20 * number("step"), False]}
    assert not model.repeated


@pytest.mark.parametrize("entry_point", ["job", "run"])
def test_a_step_stays_replaced_even_if_the_reward_was_the_same(tmp_path, model, entry_point):
    folder = Folder(tmp_path, model)
    folder.write([{"name": "sign"}])

    def reward(factor, rescore, *flags):
        if entry_point == "job":
            return train(tmp_path, model, factor, ["sign"], rescore=rescore)[0]["sign"][0]
        run(folder, factor, *flags)
        return folder.results()[0]["reward"]

    assert reward(1, False) == reward(10, "rerun_tools", "--rescore", "--rerun-tools") == 1
    (tmp_path / "exact").touch()
    assert reward(10, True, "--rescore") == 10 * number("sign")


def test_a_fix_that_no_digest_sees_is_rescored_too(tmp_path, model):
    for key in (1, 10):
        (tmp_path / "key.txt").write_text(str(key))
        ends, _ = train(tmp_path, model, 1, ["key"], rescore=True)
        assert ends == {"key": [key * number("key"), False]}
    assert model.calls.total() == 1


@pytest.mark.parametrize("rescore", [False, "rerun_tools"])
def test_a_continued_rollout_is_marked_only_for_an_old_step(tmp_path, model, rescore):
    names = ["slow", "step"]
    model.holds = lambda prompt, turn: prompt == "more"
    with start(tmp_path, model, 1, names) as process:
        wait_until(lambda: len(model.requests) == 4)
        process.terminate()
        finish(process)
    model.release()
    assert train(tmp_path, model, 10, names, rescore=rescore)[0] == {
        "slow": [10 * number("slow"), False],
        "step": [10 * number("step"), False] if rescore else [number("step"), True],
    }


def run(folder, factor, *more):
    """Return the scores that `quiesce run` prints, and whether it names --rescore."""
    write_code(folder.path, factor)
    env = {"MODEL": folder.model.url, "PYTHONDONTWRITEBYTECODE": "1"}
    code, out, err = folder.run(*more, agent=("--agent", "agent:run"), env=env)
    assert code == 0, err
    return re.findall(r"mean reward +(\d+)", out), "--rescore" in out


def test_a_finished_run_names_rescore_in_place_of_its_old_score(tmp_path, model):
    folder = Folder(tmp_path, model)
    folder.write([{"name": "plain"}])
    assert run(folder, 1) == ([f"{number('plain')}"], False)
    assert run(folder, 10) == ([], True)
    run(folder, 10, "--rescore")
    assert run(folder, 10) == ([f"{10 * number('plain')}"], False)


def test_rescored_results_reach_the_bucket(tmp_path, model):
    folder = Folder(tmp_path, model)
    folder.write([{"name": "plain"}])
    (tmp_path / "bucket").mkdir()
    bucket = "--bucket", (tmp_path / "bucket").as_uri()
    run(folder, 1, *bucket)
    run(folder, 1, *bucket, "--out", "second")  # This folder has now written the newest snapshot.
    assert folder.run("--rescore", agent=("--agent", "agent:run"))[0] == 1
    run(folder, 10, *bucket, "--rescore")
    for out in ("second", "out"):
        assert run(folder, 10, *bucket, "--out", out) == ([f"{10 * number('plain')}"], False)
    assert model.calls.total() == 1


def test_a_rescoring_leaves_the_unfinished_rollouts_in_the_bucket(tmp_path, model):
    folder = Folder(tmp_path, model)
    folder.write([{"name": "plain"}, {"name": "slow"}])
    (tmp_path / "bucket").mkdir()
    bucket = "--bucket", (tmp_path / "bucket").as_uri()
    model.holds = lambda prompt, turn: prompt == "more"
    write_code(tmp_path, 1)
    env = {"MODEL": model.url, "PYTHONDONTWRITEBYTECODE": "1"}
    with folder.start(*bucket, agent=("--agent", "agent:run"), env=env) as process:
        wait_until(lambda: model.held and folder.results())
        process.terminate()
        finish(process)
    model.release()
    run(folder, 10, *bucket, "--rescore")
    assert len(model.requests) == 3
    shutil.rmtree(folder.out)
    run(folder, 10, *bucket)
    assert [one["reward"] for one in folder.results()] == [
        10 * number("plain"),
        10 * number("slow"),
    ]
    assert model.calls["slow", 0] == 1


DIGESTS = """
import functools, json, sys, uuid
from quiesce.jobs.launching.user_code import WorkerCode
import agent, tool
RUN = uuid.uuid4().hex
def own(task):
    return agent.run(task), RUN, 1000
agents = {
    "function": (agent.run, {}),
    "name": ("agent:run", {}),
    "partial": (functools.partial(agent.run, RUN), {}),
    "object": (agent.Agent(), {}),
    "script": (own, {}),
    "tool": ("json:loads", {"tool": tool.app}),
    "named_tool": ("json:loads", {"tool": "tool:app"}),
}
print(json.dumps({name: WorkerCode(*code).sources.digest() for name, code in agents.items()}))
"""


@pytest.mark.parametrize("has_file", [True, False])
def test_the_digest_follows_the_source_of_every_kind_of_agent(tmp_path, has_file):
    files = {
        "agent.py": "import grader\ndef run(task): pass\nclass Agent: pass\n1000",
        "grader.py": "1000",
        "tool.py": "async def app(scope, receive, send): 1000",
        "main.py": DIGESTS,
    }

    def digests():
        for name, text in files.items():
            (tmp_path / name).write_text(text)
        source = ["main.py"] if has_file else ["-c", files["main.py"]]
        with python("-B", *source, cwd=tmp_path) as process:
            code, out, err = finish(process)
        assert code == 0, err
        return json.loads(out)

    before = digests()
    for name, changed in {
        "grader.py": {"function", "name", "partial", "object", "script"},
        "tool.py": {"tool", "named_tool", *["script"] * has_file},
        "main.py": {"script", *["partial", "object"] * has_file},
    }.items():
        files[name] = files[name].replace("1000", "2000")
        after = digests()
        assert {kind for kind in after if after[kind] != before[kind]} == changed, name
        before = after


def test_the_digest_of_a_command_has_its_check(tmp_path):
    agents = [
        CommandAgent([sys.executable, "-V"], image=tmp_path, check=check)
        for check in ("true", "true", "false")
    ]
    first, same, other = (WorkerCode(agent, {}).sources.digest() for agent in agents)
    assert first == same != other


@pytest.mark.parametrize("wrong", [{"rescore": "yes"}, {"rescore": True, "keep_rollouts": False}])
def test_rescore_refuses_what_it_cannot_do(tmp_path, wrong):
    with pytest.raises(ValueError, match="rescore"):
        Job(tmp_path, agent="agent:run", model="http://127.0.0.1:1", **wrong)
