"""`quiesce run` and `quiesce fork`, as processes."""

import contextlib
import json
import os
import signal
import socket
import statistics
import time
from types import SimpleNamespace
from unittest.mock import ANY

import pyarrow.json
import pytest
from attrs import evolve
from starlette.responses import JSONResponse

from quiesce.cli import main
from quiesce.rollouts import read
from quiesce.run.settings import BatchSettings
from tests.jobs import agents
from tests.jobs.model import wait_until
from tests.jobs.run_folder import AGENT, PROGRAM, Folder
from tests.jobs.support import descendants, expected, finish, python, saved_turns, tasks_of
from tests.sandboxes import needs_bubblewrap

KEY = "sk-test-0123456789abcdef"


@pytest.fixture
def folder(tmp_path, model):
    return Folder(tmp_path, model)


def test_a_run_writes_results_and_a_summary_and_can_be_read_and_forked(folder, model):
    model.gives_tokens = False
    folder.write(tasks := tasks_of("", 6))
    code, out, err = folder.run("-n", 2, "--pass-reward", 15)
    assert (code, err) == (0, "")
    folder.assert_complete(tasks, samples=2)
    assert all(body.keys() == {"model", "messages"} for *_, body in model.requests)

    rewards = [[expected(task, sample)["reward"] for sample in (0, 1)] for task in tasks]
    means = list(map(statistics.mean, rewards))
    summary = json.loads((folder.out / "summary.json").read_text())
    assert summary["mean_reward"] == pytest.approx(statistics.mean(means))
    assert summary["standard_error"] == pytest.approx(statistics.stdev(means) / 6**0.5)
    assert summary["pass_at_k"] == pytest.approx(
        {
            "1": statistics.mean(reward >= 15 for pair in rewards for reward in pair),
            "2": statistics.mean(max(pair) >= 15 for pair in rewards),
        }
    )
    assert (summary["turns"], summary["generated_tokens"]) == (36, 36)
    assert f"mean reward  {summary['mean_reward']:.4g}" in out
    table = pyarrow.json.read_json(folder.out / "results.jsonl")
    assert (table.num_rows, str(table["reward"].type)) == (12, "double")

    code, out, err = folder.quiesce(
        "fork", "out", "p4_g1", "--turn", 2, "-n", 2, "--say", 0, "--json"
    )
    assert (code, err) == (0, "")
    given, sampled = json.loads(out)
    said = expected(tasks[4], 1)["said"]
    assert (given["result"]["said"][:6], sampled["result"]["said"]) == ([*said[:5], "0"], said)
    assert (given["doubtful"], sampled["doubtful"]) == (False, False)
    assert given["id"] in folder.quiesce("rollouts", "out")[1]
    assert "st4/1" in folder.quiesce("rollout", "out", "p4_g1")[1]
    assert folder.quiesce("status", "out")[0] == 0
    check = ("-m", "quiesce", "replay", "out", "--loop", AGENT[1])
    with python(*check, cwd=folder.path, env={"OPENAI_BASE_URL": f"{model.url}/v1"}) as process:
        code, out, err = finish(process)
    assert code == 0, out + err
    assert folder.quiesce("fork", "out", "p4_g1", "--turn", 9)[0] == 2


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("number", "status"), [(signal.SIGKILL, -9), (signal.SIGINT, 130), (signal.SIGTERM, 143)]
)
def test_the_same_command_continues_each_rollout(folder, model, number, status):
    folder.write(tasks := tasks_of("", 8))
    model.holds = lambda prompt, turn: prompt >= "st4" and turn == 2
    with folder.start("--concurrency", 4) as process:
        wait_until(lambda: len(model.held) == 4)
        if number == signal.SIGKILL:
            wait_until(lambda: saved_turns(folder.out) == [2] * 4)
        os.killpg(process.pid, number)
        code, _, err = finish(process)
    assert (code, "Traceback" in err) == (status, False), err
    model.release()
    code, _, err = folder.run()
    assert (code, "4 unfinished rollouts" in err) == (0, True), err
    folder.assert_complete(tasks)
    assert model.repeated == set()


def test_results_that_are_newer_than_the_snapshot_are_not_written_again(folder, model):
    folder.write(tasks := tasks_of("", 3))
    model.holds = lambda prompt, turn: turn == 2
    with folder.start("-n", 2) as process:
        wait_until(lambda: len(model.held) == 6)
        process.terminate()
        finish(process)
    model.release()
    os.rename(folder.out, folder.path / "early")
    folder.run("-n", 2)
    lines = (folder.out / "results.jsonl").read_bytes().splitlines(keepends=True)
    os.rename(folder.out, folder.path / "late")
    os.rename(folder.path / "early", folder.out)
    # One task is complete. The crash came in the middle of the next one's second line.
    (folder.out / "results.jsonl").write_bytes(b"".join(lines[:3]) + lines[3][:40])
    (folder.out / "started.jsonl").write_bytes(b"")
    model.calls.clear()
    code, _, err = folder.run("-n", 2)
    assert (code, "4 unfinished rollouts" in err) == (0, True), err
    folder.assert_complete(tasks, samples=2)
    assert [turn for _, turn in model.calls] == [2] * 4


def test_the_advice_for_damage_to_all_snapshots_keeps_the_results(folder, model):
    folder.write(tasks := tasks_of("", 4))
    model.holds = lambda prompt, turn: prompt >= "st2" and turn == 2
    with folder.start("--concurrency", 2) as process:
        wait_until(lambda: len(model.held) == 2 and len(folder.results()) == 2)
        process.terminate()
        finish(process)
    model.release()
    for path in folder.out.glob("snapshot_*/controller/*"):
        path.write_bytes(b"?" + path.read_bytes()[1:])
    code, _, err = folder.run()
    assert (code, "move all snapshot_* folders" in err) == (1, True), err
    for snapshot in list(folder.out.glob("snapshot_*")):
        snapshot.rename(folder.path / snapshot.name)
    code, _, err = folder.run()
    assert code == 0, err
    folder.assert_complete(tasks)
    assert {prompt for prompt, _ in model.repeated} == {"st2/0", "st3/0"}


def test_appended_tasks_are_run_and_other_changes_are_reported(folder, model):
    folder.write(tasks_of("", 2))
    folder.run()
    folder.write(tasks := tasks_of("", 4))
    code, _, err = folder.run()
    assert (code, "2 tasks were appended" in err) == (0, True), err
    for changed, problem in [
        ([tasks[0], {"name": "other"}, *tasks[2:]], "line 2: task 1 has changed"),
        (tasks[:3], "has only 3 tasks"),
    ]:
        folder.write(changed)
        code, _, err = folder.run()
        assert (code, problem in err) == (1, True), err
    code, _, err = folder.run("-n", 3)
    assert (code, "Pass --samples 1" in err) == (1, True), err
    folder.assert_complete(tasks)
    assert model.repeated == set()


def test_a_score_covers_only_the_chosen_tasks(folder):
    (folder.path / "graded.py").write_text("def run(task):\n    return 1 / task['n']")
    folder.write([{"n": n} for n in (0, 1, 2, 4)])

    def scored(*options):
        code, out, err = folder.run(*options, agent=("--agent", "graded:run"))
        summary = json.loads((folder.out / "summary.json").read_text())
        assert f"mean reward  {summary['mean_reward']:.4g}" in out, err
        _, report, _ = folder.quiesce("report", "out")
        assert f"mean reward {summary['mean_reward']:.4g} " in report
        return code, summary["mean_reward"], summary["not_chosen"], len(folder.results())

    assert scored("--only", "0-1") == (3, 0.5, 0, 2)
    assert scored("--only", "2-3") == (0, 0.375, 2, 4)
    assert scored("--only", "3", "--rescore")[1:] == (0.25, 3, 4)
    assert scored() == (3, 0.4375, 0, 4)


PRINTS_KEY = """
import httpx, os

def run(task):
    body = {"messages": [{"role": "user", "content": "It printed\\n" + os.environ["LOGIN"]}]}
    httpx.post(os.environ["OPENAI_BASE_URL"] + "/chat/completions", json=body)
    return 1
"""


def test_no_export_has_the_key_even_in_a_shell_without_it_and_files_are_private(folder):
    key = "plain0words0of0nobody"
    (folder.path / "prints.py").write_text(PRINTS_KEY)
    folder.write([{"note": key}])
    folder.out.mkdir(0o755)
    (page := folder.path / "page.html").touch(0o644)
    folder.run("--api-key-env", "LOGIN", agent=("--agent", "prints:run"), env={"LOGIN": key})
    formats = [(), ("--json",), ("--format", "atif"), ("--html", page.name)]
    lines = [("rollout", "out", "p0_g0", *options) for options in formats]
    lines += [("rollouts", "out/rollouts", *options) for options in [(), ("--json",), ("--jsonl",)]]
    for line in [*lines, ("report", "out")]:
        code, out, err = folder.quiesce(*line)
        file = {"report": folder.path / "report.html"}.get(line[0], page)
        text = file.read_text() if "wrote" in out else out
        assert (code, key in text, "***" in text or file != page) == (0, False, True), (line, err)
    for file in (page, folder.path / "report.html", folder.out / "run.json"):
        assert file.stat().st_mode & 0o077 == 0


def test_another_selection_continues_the_run_and_repeats_no_call(folder, model):
    folder.write(tasks := tasks_of("", 8))
    model.holds = lambda prompt, turn: prompt == "st6/0" and turn == 2
    with folder.start("--only", "5-", "--limit", 2, "--concurrency", 1) as process:
        wait_until(lambda: model.held)
        process.terminate()
        finish(process)
    model.release()
    code, out, err = folder.run("--shuffle", "--limit", 1, "--only", "st[0-2]")
    assert (code, "not chosen   2 " in out) == (0, True), err
    assert [(one["id"], one["attempts"]) for one in folder.results()] == [
        ("p2_g0", 1),
        ("p5_g0", 1),
        ("p6_g0", 1),
    ]
    assert folder.run()[0] == 0
    folder.assert_complete(tasks)
    assert model.repeated == set()
    assert {one["id"] for one in folder.results() if one["regenerated"]} <= {"p6_g0"}
    assert json.loads((folder.out / "summary.json").read_text())["tasks"] == 8


def test_a_task_that_is_read_while_it_is_being_appended_is_played(folder, model):
    *tasks, late = tasks_of("", 4)
    folder.write(tasks)
    line = json.dumps(late) + "\n"
    model.holds = lambda prompt, turn: True
    with (
        folder.start("--concurrency", 1) as process,
        open(folder.path / "tasks.jsonl", "a") as file,
    ):
        wait_until(lambda: model.held)
        print(line[:5], end="", file=file, flush=True)
        model.holds = lambda prompt, turn: prompt == "st2/0"
        wait_until(lambda: ("st2/0", 0) in model.held)
        print(line[5:], end="", file=file, flush=True)
        model.release()
        code, _, err = finish(process)
    assert code == 0, err
    folder.assert_complete([*tasks, late])


def test_a_failed_task_is_recorded_once_and_the_others_continue(folder, model):
    folder.write([{"name": "good"}, {"name": "bad", "fails": 1}])
    code, out, _ = folder.run("-n", 2)
    assert (code, "p1_g1: RuntimeError: this task is broken" in out) == (3, True)
    assert [(one["status"], one["reward"] is None) for one in folder.results()] == [
        *[("ok", False)] * 3,
        ("failed", True),
    ]
    assert model.repeated == set()
    before = folder.results()
    assert folder.run("-n", 2, "--retry-failed")[0] == 3
    assert folder.results() == [
        *before[:3],
        before[3] | {"attempts": 2, "resampled": 1, "replies": 6, "clock_lag_s": ANY, "crc32": ANY},
    ]
    assert {prompt for prompt, _ in model.repeated} == {"bad/1"}


def test_an_agent_that_exits_or_hangs_fails_only_its_own_task(folder):
    folder.write([{"does": "exit"}, {"does": "hang"}])
    code, _, err = folder.run("--timeout", 1, agent=("--agent", "tests.jobs.agents:misbehave"))
    assert (code, "Restarting" in err) == (3, False)
    assert [one["error"] for one in folder.results()] == [
        "SystemExit: 3",
        "TimeoutError: The rollout took more than 1 s.",
    ]


def test_rate_limits_are_waited_out_and_the_key_is_never_written(folder, model):
    times = []

    def refuse(request):
        times.append(time.monotonic())
        if len(times) == 1:
            return JSONResponse({"error": "slow down"}, 429, headers={"retry-after": "2"})
        if len(times) == 5:
            return JSONResponse({"error": f"{request.headers['authorization']} is no good"}, 400)
        return None

    model.refuse = refuse
    folder.write(tasks_of("", 2))
    code, out, err = folder.run("--api-key-env", "MY_KEY", "--concurrency", 1, env={"MY_KEY": KEY})
    assert (code, [one["status"] for one in folder.results()]) == (3, ["ok", "failed"])
    assert times[1] - times[0] >= 2
    assert {headers["authorization"] for _, headers, _ in model.requests} == {f"Bearer {KEY}"}
    written = b"".join(path.read_bytes() for path in folder.out.rglob("*") if path.is_file())
    archived = repr(list(read(folder.out, forkable=True)))  # The archive is compressed.
    assert b"*** is no good" in written
    assert "*** is no good" in archived
    assert KEY not in written.decode(errors="replace") + archived + out + err


def test_an_exception_is_stored_without_the_keys_of_the_model_and_of_dotenv(folder):
    (folder.path / ".env").write_text(f"SEARCH_API_KEY={KEY[::-1]}")
    (folder.path / "leaks.py").write_text(
        f"async def run(task):\n    raise ValueError('{KEY} {KEY[::-1]}')"
    )
    folder.write([{}])
    folder.run("--api-key-env", "LOGIN", agent=("--agent", "leaks:run"), env={"LOGIN": KEY})
    assert [one["error"] for one in folder.results()] == ["ValueError: *** ***"]


def test_a_wrong_key_stops_the_run_and_fails_no_task(folder, model):
    model.refuse = lambda request: JSONResponse({"error": "Incorrect API key"}, 401)
    folder.write(tasks_of("", 20))
    code, _, err = folder.run()
    assert (code, "Incorrect API key" in err.splitlines()[-1], folder.results()) == (1, True, []), (
        err
    )


@pytest.mark.parametrize(("count", "concurrency"), [(2, 32), (12, 1)])
def test_a_wrong_model_name_stops_the_run_and_fails_no_task(folder, model, count, concurrency):
    model.refuse = lambda request: JSONResponse({"error": "There is no such model"}, 404)
    folder.write(tasks := tasks_of("", count))
    code, _, err = folder.run("--concurrency", concurrency)
    assert (code, "no such model" in err.splitlines()[-1], folder.results()) == (1, True, []), err
    model.refuse = lambda request: None
    code, _, err = folder.run()
    assert code == 0, err
    folder.assert_complete(tasks)


def test_tasks_that_get_a_404_are_recorded_as_failed_if_another_succeeds(folder, model):
    def refuse(request):
        is_bad = model.requests[-1][2]["messages"][0]["content"].startswith("bad")
        return JSONResponse({"error": "There is no such model"}, 404) if is_bad else None

    model.refuse = refuse
    folder.write([{"name": name} for name in ("bad0", "bad1", "bad2", "good", "bad3")])
    assert folder.run("--concurrency", 1)[0] == 3
    assert [one["status"] == "ok" for one in folder.results()] == [False] * 3 + [True, False]


def test_a_model_server_that_is_down_stops_the_run_and_fails_no_task(folder):
    folder.write(tasks_of("", 8))
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        folder.model = SimpleNamespace(url=f"http://127.0.0.1:{unused.getsockname()[1]}")
        code, _, err = folder.run()
    assert (code, "Check its URL" in err.splitlines()[-1], folder.results()) == (1, True, []), err


def test_without_call_retries_the_agent_gets_the_error(folder, model):
    refusals = [JSONResponse({"error": "Your credit balance is too low."}, 402)]
    model.refuse = lambda request: refusals.pop() if refusals else None
    folder.write(tasks_of("", 1))
    assert folder.run("--no-call-retries")[0] == 0
    assert [one["attempts"] for one in folder.results()] == [2]


@pytest.mark.parametrize(
    ("tasks", "line", "status", "problem"),
    [
        ('{"name": "a"}\n{"name": \n', AGENT, 2, "line 2"),
        ("{}", ("--agent", "tests.jobs.agents:add_upp"), 1, "did you mean add_up?"),
        ("{}", (), 2, "Give either --agent"),
        ("{}", ("--command", "true"), 2, "needs --image"),
        ("{}", (*AGENT, "--api-key-env", KEY), 2, "name of a variable"),
        ("{}", (*AGENT, "--out", "."), 1, "is not empty"),
    ],
)
def test_a_user_error_is_reported_in_one_line(folder, tasks, line, status, problem):
    (folder.path / "tasks.jsonl").write_text(tasks)
    code, out, err = folder.run(agent=line)
    assert (code, out, len(err.splitlines()), problem in err) == (status, "", 1, True), err
    assert (folder.model.requests, KEY in err) == ([], False)


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (("typo", "p0_g0"), "no folder typo"),
        (("out", "p0_g0", "-n", "1", "--say", "a", "--say", "b"), "at least 2"),
        (("out", "p0_g0"), "--command run cannot be forked"),
    ],
)
def test_a_fork_that_cannot_be_made_is_refused(tmp_path, monkeypatch, capsys, line, problem):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "out").mkdir()
    BatchSettings(models=(agents.TOOL,), command="true", image=".").write(tmp_path / "out")
    assert (main(["fork", *line]), problem in capsys.readouterr().err) == (2, True)


@pytest.mark.parametrize(
    ("given", "advice"),
    [
        *[
            (name, "--model-name")
            for name in ("openai/gpt-4o", "gpt-4.1", "llama3:8b", "Q/q2.5-7B")
        ],
        *[(url, f"http://{url}") for url in ("gpu7:8000", "10.0.0.7", "llm.example/v1")],
    ],
)
def test_a_model_name_is_told_from_a_url_without_its_scheme(tmp_path, capsys, given, advice):
    line = ["run", "tasks.jsonl", *AGENT, "--model", given, "--out", str(tmp_path)]
    assert (main(line), advice in capsys.readouterr().err) == (2, True)


JUDGED = """
import os, httpx

def run(task):
    for model in ("student", "judge"):
        body = {"model": model, "messages": [{"role": "user", "content": model}]}
        httpx.post(os.environ["OPENAI_BASE_URL"] + "/chat/completions", json=body)
    return {"reward": 1, "sees": [os.environ.get(name) for name in ("MY_KEY", "OTHER")]}
"""


@pytest.mark.slow
def test_a_model_is_named_without_its_judge_and_gets_the_url_and_key_of_dotenv(folder, model):
    (folder.path / "judged.py").write_text(JUDGED)
    (folder.path / ".env").write_text(f"OPENAI_BASE_URL={model.url}/v1\nMY_KEY={KEY}\nOTHER=1\n")
    folder.write([{}])
    line = ("run", "tasks.jsonl", "--agent", "judged:run", "--out", "out", "--model-name", "new")
    code, _, err = folder.quiesce(*line)
    assert (code, "--trained-model '*'" in err, folder.results()) == (1, True, []), err

    model.requests.clear()
    code, _, err = folder.quiesce(*line, "--trained-model", "student", "--api-key-env", "MY_KEY")
    assert (code, [body["model"] for *_, body in model.requests]) == (0, ["new", "judge"]), err
    assert {headers["authorization"] for _, headers, _ in model.requests} == {f"Bearer {KEY}"}
    [row] = folder.results()
    assert (row["model"], json.loads(row["result"])["sees"]) == ("new", [None, None])


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("OPENAI_API_KEY=old\r\nexport OPENAI_API_KEY = 'new' # mine\r\n", "new"),
        ("MINE=abc\nOPENAI_API_KEY=${MINE}\nOPENAI_BASE_URL=http://llm/v1/", "abc"),
        ("OPENAI_API_KEY=judges\nOPENAI_BASE_URL=http://judge/v1", None),
        ("# OPENAI_API_KEY=old\nOPENAI_API_KEY= # none", None),
    ],
)
def test_a_key_in_dotenv_goes_only_to_its_own_server(tmp_path, monkeypatch, text, key):
    monkeypatch.chdir(tmp_path)
    for name in ("OPENAI_API_KEY", "OPENAI_BASE_URL"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / ".env").write_text(text)
    assert BatchSettings(models=("http://llm",)).api_key() == key


@needs_bubblewrap
def test_a_command_continues_with_its_files_and_never_sees_the_key(folder, model):
    (folder.path / "repo").mkdir()
    (folder.path / "repo" / "agent.py").write_text(PROGRAM)
    folder.write([{"task": "it's a", "lines": 3}, {"task": "b", "lines": "4; true"}])
    command = ("--command", "python agent.py {task}", "--image", "repo")
    options = {
        "agent": (*command, "--check", "test $(wc -l < numbers) = {lines}"),
        "env": {"OPENAI_API_KEY": KEY},
    }
    model.holds = lambda prompt, turn: turn == 2
    with folder.start(**options) as process:
        wait_until(lambda: process.poll() is not None or saved_turns(folder.out) == [2, 2])
        process.kill()
        assert finish(process)[0] == -signal.SIGKILL
    model.release()
    assert folder.run(**options)[0] == 0
    assert [one["reward"] for one in folder.results()] == [1.0, 0.0]
    assert {json.loads(one["result"])["output"] for one in folder.results()} == {"unused\n"}
    assert {headers["authorization"] for _, headers, _ in model.requests} == {f"Bearer {KEY}"}
    assert model.repeated == set()


@needs_bubblewrap
@pytest.mark.parametrize("place", [(), ("--clean-copy", "/workspace")])
def test_a_check_gets_the_users_variables_and_none_that_lead_to_the_policy(folder, place):
    (folder.path / "repo").mkdir()
    (folder.path / "repo" / "agent.py").write_text(PROGRAM)
    folder.write([{"task": "a"}])
    command = ("--command", "python agent.py {task}", "--image", "repo")
    variables = ("--env", "JUDGE_URL=mine", "--env", "MODEL_URL={url}")
    check = ("--check", "env | grep -E '_URL=|_API_'")
    code, _, err = folder.run(*variables, *check, *place, agent=command)
    assert code == 0, err
    assert json.loads(folder.results()[0]["result"])["check_output"] == "JUDGE_URL=mine\n"


@pytest.mark.parametrize("more", [("--out", "out"), ("--drill",), ("--foreground",)])
@pytest.mark.parametrize("place", ["environment", ".env"])
def test_a_run_does_not_start_if_the_base_url_may_be_a_judges(
    folder, monkeypatch, capsys, place, more
):
    model = folder.model
    monkeypatch.chdir(folder.path)
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/judge" if place == "environment" else "")
    (folder.path / ".env").write_text(f"OPENAI_BASE_URL={model.url}/judge" * (place == ".env"))
    folder.write([{}])
    assert main(["run", "tasks.jsonl", *AGENT, "--model", model.url, *more]) == 2
    assert "--openai-base-url" in capsys.readouterr().err
    assert not folder.out.exists()


def test_a_base_url_that_spells_the_models_differently_needs_no_choice(monkeypatch):
    monkeypatch.setenv("OPENAI_BASE_URL", "http://localhost:9/v1/")
    assert BatchSettings(models=("http://127.0.0.1:8", "http://127.0.0.1:9"), agent="a:b").specs(1)


@pytest.mark.parametrize(("own_url", "kinds"), [("", {"agent", "resource"}), ("judge", {"agent"})])
def test_a_tool_is_pointed_at_the_policy_only_without_a_url_of_the_user(
    monkeypatch, own_url, kinds
):
    monkeypatch.setenv("OPENAI_BASE_URL", own_url)
    monkeypatch.setenv("OPENAI_API_KEY", KEY)
    before = dict(os.environ)
    tools = {"judge": "tests.jobs.agents:counter"}
    run = BatchSettings(models=(agents.TOOL,), agent=AGENT[1], tools=tools)
    specs = evolve(run, openai_base_url="replace").specs(1)
    assert {spec.kind for spec in specs if spec.environment} == kinds
    assert dict(os.environ) == before


@pytest.mark.parametrize("own_url", ["http://llm/v1/", "http://judge"])
def test_a_tool_has_a_key_although_the_user_has_set_only_a_url(monkeypatch, own_url):
    monkeypatch.setenv("OPENAI_BASE_URL", own_url)
    monkeypatch.setenv("POLICY", KEY)
    monkeypatch.delenv("OPENAI_API_KEY", raising=False)
    tools = {"judge": "tests.jobs.agents:counter"}
    run = BatchSettings(models=("http://llm",), agent=AGENT[1], tools=tools, api_key_env="POLICY")
    [tool] = [
        spec for spec in evolve(run, openai_base_url="keep").specs(1) if spec.kind == "resource"
    ]
    assert tool.model_access.key == KEY
    assert KEY not in tool.environment.values()


COMMAND_AGENT = """
import subprocess

import quiesce
from tests.jobs.agents import client


@quiesce.step
def wait_until_done():
    command = "touch waiting; until [ -e done ]; do sleep 0.1; done"
    return subprocess.run(command, shell=True).returncode


async def agent(task):
    body = {"messages": [{"role": "user", "content": task["name"]}]}
    await client.post(f"{task['model']}/chat/completions", json=body)
    return {"reward": 1.0, "status": wait_until_done()}
"""


def test_a_command_that_a_signal_to_every_process_kills_is_repeated(folder, model):
    folder.write(tasks_of("", 1, model=f"{model.url}/v1"))
    (folder.path / "commands.py").write_text(COMMAND_AGENT)
    agent = "--agent", "commands:agent"
    with folder.start(agent=agent) as process:
        wait_until((folder.path / "waiting").exists)
        for pid in (*descendants(process.pid), process.pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        assert finish(process)[0] == 143
    (folder.path / "done").touch()
    assert folder.run(agent=agent)[0] == 0
    assert [json.loads(one["result"])["status"] for one in folder.results()] == [0]
    assert model.repeated == set()
