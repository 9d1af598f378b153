"""Every score covers all samples except outages, through retries, filters and restarts."""

import asyncio
import json
import math
import os
import signal
import sys
from collections import Counter
from functools import partial

import httpx
import pytest
from starlette.responses import JSONResponse

from quiesce import Job, RolloutsFailed, cli
from tests.jobs.run_folder import Folder
from tests.jobs.support import finish, python


async def agent(task):
    script = task["scripts"][task["generation"]]
    body = {"messages": [{"content": f"{task['n']}/{task['generation']} {script}"}]}
    async with httpx.AsyncClient(timeout=None, verify=False) as client:
        reply = await client.post(f"{task['url']}/v1/chat/completions", json=body)
    text = reply.json()["choices"][0]["message"]["content"]
    return {"reward": None if text == "?" else float(text)}


def tasks_for(url, *groups):
    """Each word of a group has the replies of one rollout's attempts. An x is cut, and fails."""
    return [{"url": url, "n": n, "scripts": group.split()} for n, group in enumerate(groups)]


@pytest.fixture
def url(model):
    attempts = Counter()

    def reply(_):
        prompt = model.requests[-1][2]["messages"][0]["content"]
        attempts[prompt] += 1
        text = prompt.split()[1][: attempts[prompt]][-1]
        reason = "length" if text == "x" else "stop"
        return JSONResponse({"choices": [{"message": {"content": text}, "finish_reason": reason}]})

    model.refuse = reply
    return model.url


@pytest.fixture
def report(tmp_path, capsys):
    def run(*arguments):
        page = tmp_path / "report.html"
        assert cli.main(["report", *map(str, arguments), "--out", str(page), "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    return run


async def test_discarded_failures_count_in_a_job_and_its_report(tmp_path, url, report):
    new_job = partial(Job, tmp_path / "job", agent=agent, model=url, group_size=2, on_error="retry")
    tasks = tasks_for(url, "1 xx1", "1 ?1")
    async with new_job() as job:
        groups = await job.play(1, tasks)
        metrics = job.metrics()
        assert job.metrics(groups).items() <= metrics.items()
    expected = {
        "rollouts": 4,
        "reward/count": 4,
        "reward/mean": 0.5,
        "reward/survivor_mean": 1,
        "reward/uniform_groups": 1,
        "truncated_reply_share": 2 / 7,
    }
    assert {name: metrics[name] for name in expected} == expected

    async with new_job(failed_reward=-1) as job:
        await job.play(1, tasks)
        assert job.metrics()["reward/mean"] == 0
        with pytest.raises(RolloutsFailed) as raised:
            await job.evaluate(tasks_for(url, "2 x"), samples=2)
        assert job.metrics(raised.value.groups)["reward/mean"] == 0.5
    facts = report(tmp_path / "job")
    assert facts["scores"][0]["mean"] == 0
    assert facts["evaluations"][0]["scores"][0]["mean"] == 0.5
    [score] = report(tmp_path / "job", "--failed-reward", 0)["scores"]
    assert (score["mean"], score["truncated_reply_share"]) == pytest.approx((0.5, 2 / 7))
    assert score["marks"]["resampled"] == 0.5


async def test_the_groups_that_a_stream_gives_up_count(tmp_path, url, report):
    tasks = tasks_for(url, "1 1", "2 x", "1 1", "2 x")
    options = {"group_size": 2, "concurrency": 1, "max_start_overs": 1, "on_error": "retry"}
    means = []
    async with Job(
        tmp_path / "job", agent=agent, model=url, tasks=tasks, failed_reward=-1, **options
    ) as job:
        async for _ in job.stream(1, max_staleness=0):
            means.append(job.metrics()["reward/mean"])
            job.skip_update()
    assert means == [1, 0.75]
    [score] = report(tmp_path / "job")["scores"]
    assert (score["count"], score["mean"]) == (8, pytest.approx(0.75))


async def train(url, kill_at):
    tasks = tasks_for(url, "1 1", "0 1", "2 2", "3 3", "0 1", "0 1", "4 4", "0 1")
    async with Job("job", agent=agent, model=url, tasks=tasks, group_size=2, concurrency=1) as job:
        async for _ in job.stream(1, max_staleness=3, keep=lambda group: not group[0].reward):
            print(json.dumps([job.step, job.metrics()]), flush=True)
            await (job.checkpoint() if job.step == 1 else job.save())
            if job.step == int(kill_at):
                os.kill(os.getpid(), signal.SIGKILL)


def test_the_figures_from_before_a_filter_survive_a_kill(tmp_path, url, report):
    means = []
    for kill_at, expected_code in ((3, -signal.SIGKILL), (0, 0)):
        with python(__file__, url, kill_at, cwd=tmp_path) as process:
            code, out, err = finish(process)
        assert code == expected_code, err
        for step, metrics in map(json.loads, out.splitlines()):
            assert metrics["reward/mean"] == 0.5
            means.append((step, metrics["unfiltered/reward/mean"]))
    assert means == [(1, 3 / 4), *[(2, 11 / 6), (3, 1 / 2)] * 2, (4, 9 / 4)]
    [score] = report(tmp_path / "job")["scores"]
    assert (score["mean"], score["unfiltered"]["mean"]) == pytest.approx((0.5, 24 / 16))


def test_a_run_has_no_mean_while_a_failure_would_outrank_a_reward(tmp_path, model, url):
    folder = Folder(tmp_path, model)
    folder.write([{"url": url, "n": 0, "scripts": ["2", "x"]}])

    def mean(*flags):
        folder.run("-n", 2, *flags, agent=("--agent", f"{__name__}:negated"))
        return json.loads((tmp_path / "out/summary.json").read_text())["mean_reward"]

    assert mean() is None
    assert cli.main(["report", str(tmp_path / "out"), "--json"]) == 2
    assert mean("--failed-reward", -4) == -3


async def negated(task):
    return -(await agent(task))["reward"]


def test_retrying_a_run_does_not_erase_its_failures(tmp_path, model, url, report):
    folder = Folder(tmp_path, model)
    folder.write(tasks_for(url, "1 1", "1 x1"))

    def run(*more):
        code, _, err = folder.run("-n", 2, *more, agent=("--agent", f"{__name__}:agent"))
        assert code in (0, 3), err
        summary = json.loads((folder.out / "summary.json").read_text())
        [score] = report(folder.out)["scores"]
        assert (score["mean"], score["marks"]) == (summary["mean_reward"], summary["marks"])
        assert summary["survivor_mean"] == 1
        assert summary["mean_with_retries"] == score["mean_with_retries"] == (1 if more else 0.75)
        return score["mean"], summary["pass_at_k"]["1"], summary["truncated_reply_share"]

    assert run() == (0.75, 0.75, 0.25)
    assert folder.results()[-1]["marks"] == "truncated"
    assert run("--retry-failed", "--failed-reward", -1) == pytest.approx((0.5, 0.75, 0.2))


@pytest.mark.parametrize("reward", [math.nan, math.inf, "low"])
def test_the_reward_of_a_failure_must_be_a_number(tmp_path, reward):
    with pytest.raises(ValueError, match="failed_reward"):
        Job(tmp_path, agent=agent, model="http://127.0.0.1:9", failed_reward=reward)


if __name__ == "__main__":
    asyncio.run(train(*sys.argv[1:]))
