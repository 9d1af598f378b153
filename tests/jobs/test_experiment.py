"""A restart after a change gives the results of the new agent, and one without loses nothing."""

import json
import re
import shutil
import sys
import time
import zlib
from functools import partial

import pytest

from quiesce import CommandAgent, Job
from quiesce.jobs.agents import _function_of
from quiesce.jobs.launching.user_code import WorkerCode
from quiesce.rollouts import read
from quiesce.storage.upgrade import upgraded
from tests.crashes.saved_job import run_cli
from tests.jobs.model import reply_to, wait_until
from tests.jobs.run_folder import Folder
from tests.jobs.support import finish, python

pytestmark = pytest.mark.sampled(8)

AGENT = """
import asyncio, datetime, itertools, os, subprocess, time, uuid
import httpx, quiesce.gym
from grader import grade

graded_in_a_step = quiesce.gym.step(lambda number: grade(number))
PROCESS_NAME = uuid.uuid4().hex
COUNTER = itertools.count()

async def ask(text):
    async with httpx.AsyncClient(timeout=None, verify=False) as http:
        body = {"messages": [{"content": text}]}
        reply = await http.post(os.environ["MODEL"] + "/v1/chat/completions", json=body)
    return int(reply.json()["choices"][0]["message"]["content"])

LISTINGS = []

async def list_models_once():
    if not LISTINGS:
        async with httpx.AsyncClient(verify=False) as http:
            LISTINGS.append((await http.get(os.environ["MODEL"] + "/v1/models")).json())

async def ask_later():
    await asyncio.sleep(0.5)
    await list_models_once()

def key():
    return int(open("key.txt").read())

async def run(task, bonus=0, suffix: str = ""):
    name = task["name"] + suffix
    if name == "command":
        subprocess.run(["true"])
        return grade(await ask(name)) * key() + bonus
    if name == "keyed prompt":
        return 0 * await ask("first") + await ask(f"key {key()}")
    if name == "fewer turns":
        return sum([0 * await ask(f"turn {turn}") for turn in range(4 - key())])
    if name == "optional turn":
        first = await ask("first")
        if key() == 1:
            await ask("critique")
        return first + await ask("last")
    if name in ("fewer tries", "more tries"):
        tries = 3 - key() if name == "fewer tries" else key()
        return max([await ask(name) for _ in range(tries)])
    if name.startswith("sleeps"):
        number = await ask(name)
        await asyncio.to_thread(time.sleep, 3)
        return number * (key() if name == "sleeps last" else 1)
    if name == "leaves a task":
        asyncio.create_task(ask_later())
        return await ask(name)
    if name == "lists":
        await list_models_once()
        return await ask(name) * key()
    if name == "process":
        return await ask(PROCESS_NAME)
    if name == "counter":
        return await ask(name) + next(COUNTER)
    if name == "date":
        return await ask(f"{datetime.datetime.now():%H:%M}")
    if name == "member":
        number = await ask(name)
        if task["generation"]:
            await ask("more")
        return number * key()
    if name == "step":
        return graded_in_a_step(await ask(name)) + 0 * await ask("more")
    if name == "sign":  # Every positive factor gives the same reward, until the task wants more.
        graded = graded_in_a_step(await ask(name)) + 0 * await ask("more")
        return graded if os.path.exists("exact") else 1
    if name == "key":
        return await ask(name) * key()
    if name == "prompt":
        await ask(f"prompt {grade(1)}")
    number = await ask(name)
    if name == "slow":
        await ask("more")
    if name == "raises":
        1 / (grade(1) - 1)
    return grade(number) + bonus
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
    elif way == "evaluate":
        groups = job.evaluate(tasks)
    else:
        groups = job.play(1, tasks)
    turns = [it[-1].turns for it in groups]
    print(f"Turns: {turns}", file=sys.stderr)
    print(json.dumps({it[0].task["name"]: it[-1].row.get("reward") for it in groups}))
    assert all(len({one.row.get("reward") for one in it}) == 1 for it in groups)
"""


def number(name):
    return int(reply_to([name]))


def write_code(folder, factor):
    (folder / "agent.py").write_text(AGENT)
    (folder / "train.py").write_text(TRAINER)
    if not (folder / "key.txt").exists():
        (folder / "key.txt").write_text("1")
    (folder / "grader.py").write_text(f"def grade(number):\n    return {factor} * number\n")


def start(folder, model, factor, names, way="play", **options):
    write_code(folder, factor)
    arguments = json.dumps([way, names, {"on_error": "return", **options}])
    return python("-B", "train.py", arguments, cwd=folder, env={"MODEL": model.url})


def train(*arguments, **options):
    """Return the reward of each task, and what the job has logged."""
    with start(*arguments, **options) as process:
        code, out, err = finish(process)
    assert code == 0, err
    return json.loads(out), err


@pytest.mark.parametrize("way", ["play", "stream"])
def test_a_change_of_the_code_rescores_or_starts_over(tmp_path, model, way):
    again = partial(train, tmp_path, model, names=["plain", "raises", "prompt", "step"], way=way)
    old = {name: number(name) for name in ("plain", "prompt", "step")}
    assert again(1)[0] == {**old, "raises": None}
    calls = set(model.calls)

    fixed = {name: 10 * number(name) for name in (*old, "raises")}
    rewards, log = again(10)
    assert rewards == fixed
    assert "Rescored 3 saved rollouts, of which 3 have another reward. Starting 1 over" in log
    rewards, log = again(10)
    assert (rewards, "has changed" in log) == (fixed, False)
    assert model.calls.keys() - calls == {("prompt 10", 0)}
    assert model.repeated == {("prompt", 0)}  # It follows the request that has changed.
    results = [one.result for one in read(tmp_path / "job/rollouts")]
    assert {"reward": 10 * number("plain")} in results


def test_a_change_that_no_digest_sees_reaches_rollouts_that_cannot_be_replayed(tmp_path, model):
    names = ["command", "key"]
    for key in (1, 10, 20):
        (tmp_path / "key.txt").write_text(str(key))
        assert train(tmp_path, model, 1, names)[0] == {it: key * number(it) for it in names}
    assert model.calls.total() == len(names)


def test_other_requests_start_a_rollout_over_with_its_earlier_replies(tmp_path, model):
    for key in (1, 2, 3):
        (tmp_path / "key.txt").write_text(str(key))
        rewards, _ = train(tmp_path, model, 1, ["keyed prompt"])
        assert rewards == {"keyed prompt": number(f"key {key}")}
    assert (model.calls.total(), model.repeated) == (4, set())


@pytest.mark.parametrize(
    ("name", "turns"),
    [("fewer turns", 2), ("optional turn", 2), ("fewer tries", 1), ("more tries", 2)],
)
def test_another_number_of_turns_starts_a_rollout_over(tmp_path, model, name, turns):
    before, _ = train(tmp_path, model, 1, [name])
    (tmp_path / "key.txt").write_text("2")
    after, log = train(tmp_path, model, 1, [name])
    assert (after, f"Turns: [{turns}]" in log) == (before, True)


def test_a_start_checks_every_group_without_adding_up_their_sleeps(tmp_path, model):
    names = [*["sleeps"] * 39, "sleeps last"]
    train(tmp_path, model, 1, names)
    (tmp_path / "key.txt").write_text("2")
    began_s = time.monotonic()
    assert train(tmp_path, model, 1, names)[0]["sleeps last"] == 2 * number("sleeps last")
    assert time.monotonic() - began_s < 3 * len(names)


def test_an_unchanged_agent_keeps_results_that_no_replay_repeats(tmp_path, model):
    again = partial(train, tmp_path, model, 1, ["process", "date", "command"])
    before, _ = again()
    after, log = again()
    assert (after, model.calls.total(), "has changed" in log) == (before, 3, False)


def test_tasks_that_a_replay_leaves_behind_print_no_traceback(tmp_path, model):
    again = partial(train, tmp_path, model, 1, ["leaves a task", "sleeps"])
    before, _ = again()
    after, log = again()
    assert after == before
    assert not re.search("Traceback|has changed", log), log


def test_rollouts_lists_a_rescored_rollout_with_its_state_and_new_reward(tmp_path, model):
    def listed():
        _, text = run_cli(["rollouts", str(tmp_path / "job"), "--json"])
        return [(it["state"], it["reward"]) for it in json.loads(text)]

    train(tmp_path, model, 1, ["plain"])
    [(state, reward)] = listed()
    for _ in range(2):  # The second start finds it rescored.
        train(tmp_path, model, 10, ["plain"])
        assert listed() == [(state, 10 * reward)]


def test_a_reward_that_depends_on_earlier_rollouts_of_its_process_stands(tmp_path, model):
    names = ["plain", "counter", "counter"]
    before, _ = train(tmp_path, model, 1, names, concurrency=1)
    assert before["counter"] == number("counter") + 1
    assert train(tmp_path, model, 1, names, concurrency=1)[0] == before


def test_a_group_that_was_half_finished_gets_one_reward(tmp_path, model):
    model.holds = lambda prompt, turn: prompt == "more"
    with start(tmp_path, model, 1, ["member"], group_size=2) as process:
        wait_until(lambda: model.held and list(read_if_any(tmp_path / "job/rollouts")))
        process.terminate()
        finish(process)
    model.release()
    (tmp_path / "key.txt").write_text("10")
    assert train(tmp_path, model, 1, ["member"], group_size=2)[0] == {
        "member": 10 * number("member")
    }
    assert model.calls["member", 0] == 2


def test_a_saved_evaluation_gets_the_new_agent_too(tmp_path, model):
    names = ["key", "keyed prompt", "slow"]
    model.holds = lambda prompt, turn: prompt == "more"
    with start(tmp_path, model, 1, names, "evaluate") as process:
        wait_until(lambda: model.held and len(list(read_if_any(tmp_path / "job/rollouts"))) == 2)
        process.terminate()
        finish(process)
    model.release()
    (tmp_path / "key.txt").write_text("2")
    rewards, _ = train(tmp_path, model, 1, names, "evaluate")
    assert list(rewards.values()) == [2 * number("key"), number("key 2"), number("slow")]
    assert model.calls["key", 0] == model.calls["first", 0] == model.calls["slow", 0] == 1


def read_if_any(folder):
    return read(folder) if list(folder.glob("*.jsonl")) else ()


def test_a_job_without_an_archive_starts_over_after_a_change_of_the_code(tmp_path, model):
    for factor in (1, 10):
        rewards, _ = train(tmp_path, model, factor, ["plain"], keep_rollouts=False)
        assert rewards == {"plain": factor * number("plain")}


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
    assert again(10)[0] == {"plain": 10 * number("plain")}
    assert model.calls.total() == 1 + is_forged


@pytest.mark.parametrize("entry_point", ["job", "run"])
def test_a_step_stays_replaced_even_if_the_reward_was_the_same(tmp_path, model, entry_point):
    folder = Folder(tmp_path, model)
    folder.write([{"name": "sign"}])

    def reward(factor, rescore, *flags):
        if entry_point == "job":
            return train(tmp_path, model, factor, ["sign"], rescore=rescore)[0]["sign"]
        run(folder, factor, *flags)
        return folder.results()[0]["reward"]

    assert reward(1, False) == reward(10, "rerun_tools", "--rescore", "--rerun-tools") == 1
    (tmp_path / "exact").touch()
    assert reward(10, True, "--rescore") == 10 * number("sign")


def test_rescore_serves_a_change_that_neither_a_digest_nor_a_replay_sees(tmp_path, model):
    for key in (1, 10):
        (tmp_path / "key.txt").write_text(str(key))
        assert train(tmp_path, model, 1, ["command"], rescore=True)[0] == {
            "command": key * number("command")
        }
    assert model.calls.total() == 1


def test_an_unfinished_rollout_executes_its_steps_again_after_a_change(tmp_path, model):
    names = ["slow", "step"]
    model.holds = lambda prompt, turn: prompt == "more"
    with start(tmp_path, model, 1, names) as process:
        wait_until(lambda: len(model.requests) == 4)
        process.terminate()
        finish(process)
    model.release()
    assert train(tmp_path, model, 10, names)[0] == {name: 10 * number(name) for name in names}
    assert model.calls["slow", 0] == model.calls["step", 0] == 1


def run(folder, factor, *more, expected=0):
    """Return the scores that `quiesce run` prints, and whether it names --rescore."""
    write_code(folder.path, factor)
    env = {"MODEL": folder.model.url, "PYTHONDONTWRITEBYTECODE": "1"}
    code, out, err = folder.run(*more, agent=("--agent", "agent:run"), env=env)
    assert code == expected, err
    return re.findall(r"mean reward +(\d+)", out), "--rescore" in out + err


@pytest.mark.parametrize("name", ["plain", "command", "step"])
def test_a_run_refuses_to_mix_two_graders_until_it_is_rescored(tmp_path, model, name):
    folder = Folder(tmp_path, model)
    folder.write([{"name": name}])
    assert run(folder, 1) == ([f"{number(name)}"], False)
    assert run(folder, "(0 + 1)") == ([f"{number(name)}"], False)
    assert run(folder, 10, expected=1) == ([], True)
    run(folder, 10, "--rescore", "--rerun-tools")
    assert run(folder, 10) == ([f"{10 * number(name)}"], False)
    assert not model.repeated


def test_a_run_refuses_another_prompt_from_a_file(tmp_path, model):
    folder = Folder(tmp_path, model)
    folder.write([{"name": "keyed prompt"}, {"name": "process"}])
    assert run(folder, 1) == run(folder, 1, "--concurrency", "3")
    (tmp_path / "key.txt").write_text("2")
    assert run(folder, 1, expected=1) == ([], True)
    assert model.calls.total() == 3


def test_a_call_that_each_process_makes_once_is_no_change_and_hides_none(tmp_path, model):
    model.root = "org/a"
    folder = Folder(tmp_path, model)
    folder.write([{"name": "lists"}] * 3)
    for _ in range(2):
        assert run(folder, 1, "--concurrency", "1") == ([f"{number('lists')}"], False)
    (tmp_path / "key.txt").write_text("2")
    assert run(folder, 1, expected=1) == ([], True)


def test_a_run_refuses_other_settings_that_decide_its_score(tmp_path, model):
    folder = Folder(tmp_path, model)
    folder.write([{"name": "plain"}])
    limit = "--max-turns", "5"
    run(folder, 1, *limit)
    stored = (folder.out / "run.json").read_bytes()
    for more in ("--model-name=x", "--sampling=top_p=0.5", "--timeout=1h", "--max-turns=6"):
        assert run(folder, 1, *limit, more, expected=1) == ([], False)
    assert (folder.out / "run.json").read_bytes() == stored
    assert run(folder, 1, "--max-turns", "6", "--retry-failed") == ([f"{number('plain')}"], False)


def test_a_run_retries_the_failures_of_a_grader_that_has_been_mended(tmp_path, model):
    folder = Folder(tmp_path, model)
    folder.write([{"name": "raises"}])
    run(folder, 1, "--keep-going", expected=3)
    assert run(folder, 10, "--retry-failed") == ([f"{10 * number('raises')}"], False)


def test_a_run_passes_and_records_the_arguments_of_its_agent(tmp_path, model):
    folder = Folder(tmp_path, model)
    folder.write([{"name": "plain"}])
    suffix = "--agent-arg", "suffix=007"
    reward = number("plain007")
    assert run(folder, 1, *suffix, "--agent-arg", "bonus=100") == ([f"{reward + 100}"], False)
    recorded = json.loads((folder.out / "run.json").read_text())["agent_arguments"]
    assert recorded == {"suffix": "007", "bonus": "100"}
    assert run(folder, 1, *suffix, expected=1) == ([], True)
    run(folder, 1, *suffix, "--rescore")
    assert run(folder, 1, *suffix) == ([f"{reward}"], False)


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


def test_the_marks_of_an_earlier_release_count_as_a_change_of_the_code():
    rescored = {"rollout": "p0_g0", "lineage": 0, "recording": [1, "digest"]}
    marks = [
        {**rescored, "scored_by": "", "tools_by": "old", "rescored": '{"reward": 2}'},
        {"rollout": "p0_g1", "lineage": 0, "scored_by": "", "tools_by": "", "rescored": ""},
    ]
    assert upgraded("controller's records", {"code": ["new"], "old_code": marks}) == {
        "code": ["new", "old"],
        "rescored": [{**rescored, "columns": '{"reward": 2}'}],
    }


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({"tries": "3", "hint": "007", "share": "0.5"}, [3, "007", 0.5, False, ()]),
        ({"is_strict": "true", "tags": '["a"]'}, [1, "", None, True, ["a"]]),
        ({"tries": "many"}, "tries=many does not fit"),
        ({"other": "1"}, "unexpected keyword argument 'other'"),
    ],
)
def test_an_argument_gets_the_type_of_its_parameter(arguments, expected):
    def agent(
        task,
        *,
        tries=1,
        hint="",
        share: "float | None" = None,
        is_strict=False,
        tags: list[str] = (),
    ):
        return [tries, hint, share, is_strict, tags]

    if isinstance(expected, str):
        with pytest.raises(ValueError, match=expected):
            _function_of(agent, arguments)
    else:
        assert _function_of(agent, arguments)({}) == expected
