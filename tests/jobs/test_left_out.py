"""A rollout that its agent leaves out is counted, but never scored, trained on or repeated."""

import asyncio
import json
import math
import os
import signal
import sys
from pathlib import Path

import httpx
import pytest

from quiesce import Job, cli
from tests.jobs.run_folder import Folder
from tests.jobs.support import finish, python

RESULTS = {
    "x": {"left_out": "no answer key", "length": 100},
    "scored": {"left_out": True, "reward": -5},
    "nan": {"left_out": "the judge has no verdict", "reward": math.nan},
}
AGENT = ("--agent", "tests.jobs.test_left_out:agent")


async def agent(task):
    """Take the task's turns, and return the result that its word for this rollout stands for."""
    messages = [{"role": "user", "content": f"{task['n']} {task['generation']}"}]
    async with httpx.AsyncClient(timeout=None, verify=False) as client:
        for _ in range(task["turns"]):
            url = f"{task['url']}/v1/chat/completions"
            reply = await client.post(url, json={"messages": messages})
            messages += [reply.json()["choices"][0]["message"], {"role": "user", "content": "On."}]
    word = task["words"][task["generation"]]
    # A test corrects the grader with this file.
    if Path("words.json").exists():  # noqa: ASYNC240
        word = json.loads(Path("words.json").read_text()).get(word, word)  # noqa: ASYNC240
    return RESULTS.get(word) or {"reward": float(word), "left_out": None, "length": 2}


def tasks_for(url, *groups):
    return [{"url": url, "n": n, "turns": 1, "words": it.split()} for n, it in enumerate(groups)]


def rewards_of(groups):
    return [[rollout.reward for rollout in group] for group in groups]


@pytest.fixture
def score(tmp_path, capsys):
    def of(folder):
        assert cli.main(["report", str(folder), "--out", str(tmp_path / "r.html"), "--json"]) == 0
        [facts] = json.loads(capsys.readouterr().out)["scores"]
        return [facts[name] for name in ("mean", "count", "left_out", "failed", "unscored")]

    return of


@pytest.mark.parametrize("on_error", ["return", "retry"])
async def test_a_trainer_never_gets_them(tmp_path, model, score, on_error):
    tasks = tasks_for(model.url, "1 x", "scored nan", "2 6")
    options = {"agent": agent, "model": model.url, "group_size": 2, "on_error": on_error}
    async with Job(tmp_path / "job", **options) as job:
        groups = await job.play(1, tasks)
        assert rewards_of(groups) == [[1], [], [2, 6]]
        assert sum(path.endswith("/completions") for path, *_ in model.requests) == 6
        expected = {"rollouts": 3, "left_out": 3, "reward/mean": 3, "reward/count": 3}
        expected |= {"result/length": 2, "ends/result": 1, "marks/failed": 0}
        assert {name: job.metrics()[name] for name in expected} == expected
        assert rewards_of(await job.evaluate(tasks, samples=2)) == [[1], [], [2, 6]]
        assert await job.fork("p0_g1", 0, n=1) == []
    assert score(tmp_path / "job") == [3, 3, 3, 0, 0]
    assert "Left out by the agent" in (tmp_path / "r.html").read_text()


@pytest.mark.parametrize("filters", [False, True])
async def test_a_stream_shows_them_to_neither_the_trainer_nor_its_filter(tmp_path, model, filters):
    tasks = tasks_for(model.url, "1 x", "x x", "2 6")
    options = {"agent": agent, "model": model.url, "group_size": 2, "concurrency": 1}
    judged = []
    steps = []
    left_out = 0

    def keep(group):
        judged.append(group)
        return True

    async with Job(tmp_path / "job", tasks=tasks, **options) as job:
        async for groups in job.stream(1, max_staleness=0, keep=keep if filters else None):
            steps += rewards_of(groups)
            left_out += job.metrics()["unfiltered/left_out" if filters else "left_out"]
            job.skip_update()
    assert steps == ([[1], [2, 6]] if filters else [[1], [], [2, 6]])
    assert rewards_of(judged) == (steps if filters else [])
    assert left_out == 3


async def train(url, ending):
    async with Job("job", agent=agent, model=url, group_size=2) as job:
        groups = await job.play(1, tasks_for(url, "1 x", "x 3"))
        print(json.dumps([rewards_of(groups), job.metrics()["left_out"]]), flush=True)
        if ending == "kill":
            os.kill(os.getpid(), signal.SIGKILL)


def test_they_stay_out_after_a_job_is_killed_until_the_grader_changes(tmp_path, model, score):
    def start(ending):
        with python(__file__, model.url, ending, cwd=tmp_path) as process:
            code, out, err = finish(process)
        assert code == (-signal.SIGKILL if ending == "kill" else 0), err
        assert sum(path.endswith("/completions") for path, *_ in model.requests) == 4
        return json.loads(out)

    assert start("kill") == start("kill") == [[[1], [3]], 2]
    assert score(tmp_path / "job") == [2, 2, 2, 0, 0]
    (tmp_path / "words.json").write_text(json.dumps({"x": "4", "1": "x"}))
    assert start("end") == [[[4], [4, 3]], 1]


def test_a_run_counts_them_through_a_kill_a_retry_and_a_rescoring(tmp_path, model, score):
    folder = Folder(tmp_path, model)
    tasks = tasks_for(model.url, "1 x", "scored nan", "x 0.5")
    tasks[-1]["turns"] = 3
    folder.write(tasks)

    def run(*more):
        code, out, err = folder.run("-n", 2, *more, agent=AGENT)
        assert code == 0, err
        summary = json.loads((folder.out / "summary.json").read_text())
        figures = [summary[it] for it in ("mean_reward", "count", "left_out", "failed", "unscored")]
        assert figures == score(folder.out)
        assert f"left out     {summary['left_out']} rollouts by the agent" in out + err
        return figures, [(row["end"], row["reward"]) for row in folder.results()]

    folder.kill_at_turn(2, "-n", 2, "--concurrency", 2, agent=AGENT)
    out = ("left_out", None)
    expected = [0.75, 2, 4, 0, 0], [("result", 1), out, out, out, out, ("result", 0.5)]
    assert run() == run("--retry-failed") == expected
    assert {(row["status"], row["attempts"]) for row in folder.results()} == {("ok", 1)}
    (tmp_path / "words.json").write_text(json.dumps({"scored": "2", "1": "x"}))
    assert run("--rescore") == ([1.25, 2, 4, 0, 0], [out, out, ("result", 2), *expected[1][3:]])


if __name__ == "__main__":
    asyncio.run(train(*sys.argv[1:]))
