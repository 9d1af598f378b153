"""What the trainer gets, with the defaults, if rollouts fail or cannot be trained on."""

import math
import os
from functools import partial
from pathlib import Path

import pytest
from starlette.responses import JSONResponse

from quiesce import Job, JobError, Refused, SetupError
from quiesce.controller import padded_batch
from quiesce.gym import Outage
from tests.jobs import agents
from tests.jobs.support import options

pytestmark = pytest.mark.sampled(10)


async def agent(task, model):
    """Call each model of the task once. Then fail, or return the task's reward."""
    messages = []
    for name in task.get("models", ["policy"]):
        messages.append({"role": "user", "content": f"{task['name']}/{task['generation']}"})
        request = {"model": name, "messages": messages}
        reply = await agents.client.post(f"{model}/v1/chat/completions", json=request)
        messages.append(reply.raise_for_status().json()["choices"][0]["message"])
    if task["generation"] == 1 and "down" in task and Path(task["down"]).exists():  # noqa: ASYNC240
        raise Outage("sandbox", "it is gone")
    if task["generation"] == 1 and task.get("forks"):
        if not (child := os.fork()):
            agents.httpx.post(f"{model}/v1/chat/completions", json=request)
            os._exit(0)
        os.waitpid(child, 0)  # noqa: ASYNC222
    if task["generation"] == 1 and task.get("raises"):
        raise ValueError("a malformed reply")
    return task.get("reward", 1.0)


def job_in(folder, model, **more):
    given = options(model.url, agent=partial(agent, model=model.url), tools={}, **more)
    return Job(folder / "job", **given)


def rewards(groups):
    return [[one.reward for one in group] for group in groups]


def give_up_at_once(job):
    job._running.source.rl.max_outages = 0


async def test_a_failure_has_its_tokens_and_the_reward_0(model, tmp_path):
    async with job_in(tmp_path, model) as job:
        [group] = await job.play(1, [{"name": "a", "raises": True}])
    assert [(one.end, one.reward, one.attempts) for one in group] == [
        ("result", 1, 1),
        ("agent_error", 0, 1),
    ]
    assert padded_batch(group)["rewards"].tolist() == [1, 0]
    assert not model.repeated


async def test_a_failure_never_outranks_a_negative_reward_even_after_a_restart(model, tmp_path):
    failing = [{"name": "b", "raises": True}]
    async with job_in(tmp_path, model) as job:
        await job.play(1, [{"name": "a", "reward": -0.5}])
        assert job.metrics()["reward/mean"] == -0.5
        await job.checkpoint()
    async with job_in(tmp_path, model) as job:
        [[_, failed]] = await job.play(2, failing)
        with pytest.raises(ValueError, match="failed_reward"):
            _ = failed.reward
        assert math.isnan(job.metrics()["reward/mean"])
        with pytest.raises(ValueError, match="failed_reward"):
            padded_batch([failed])
    async with job_in(tmp_path, model, failed_reward=-2) as job:
        assert rewards(await job.play(2, failing)) == [[1, -2]]
    assert not model.repeated


async def first_step(job, entry, tasks):
    if entry == "play":
        return await job.play(1, tasks)
    if entry == "evaluate":
        return await job.evaluate(tasks, samples=2)
    keep = bool if entry == "keep" else None
    groups = await anext(job.stream(len(tasks), keep=keep))
    return sorted(groups, key=lambda group: group[0].task["name"])


@pytest.mark.parametrize("entry", ["play", "stream", "keep", "evaluate"])
async def test_a_rollout_that_outages_left_without_a_sample_stops_its_step(model, tmp_path, entry):
    down = tmp_path / "down"
    down.touch()
    tasks = [{"name": "a", "down": str(down)}, {"name": "b"}]
    data = {"tasks": tasks} if entry in ("stream", "keep") else {}
    async with job_in(tmp_path, model, max_start_overs=0, **data) as job:
        give_up_at_once(job)
        with pytest.raises(SetupError, match="it is gone"):
            await first_step(job, entry, tasks)
        down.unlink()
        assert rewards(await first_step(job, entry, tasks)) == [[1, 1], [1, 1]]
    assert model.repeated == {("a/1", 0)}


@pytest.mark.parametrize("entry", ["play", "evaluate"])
async def test_max_masked_allows_a_smaller_group(model, tmp_path, entry):
    tasks = [{"name": "a", "down": str(tmp_path)}, {"name": "b", "forks": True}, {"name": "c"}]
    async with job_in(tmp_path, model, max_start_overs=0, max_masked=1) as job:
        give_up_at_once(job)
        assert rewards(await first_step(job, entry, tasks)) == [[1], [1], [1, 1]]


async def test_a_rollout_with_an_uncaptured_call_gets_no_reward(model, tmp_path):
    async with job_in(tmp_path, model) as job:
        with pytest.raises(SetupError, match="UncapturedModelCall"):
            await job.play(1, [{"name": "a", "forks": True}])


@pytest.mark.parametrize("entry", ["play", "stream"])
async def test_training_can_pass_a_task_that_alone_has_outages(model, tmp_path, entry, monkeypatch):
    monkeypatch.setattr("quiesce.participants.controller.driver.MAX_OWN_OUTAGES", 2)
    good = [{"name": f"good{number}"} for number in range(6)]
    tasks = [{"name": "bad", "down": str(tmp_path)}, *good]
    # The others succeed between the two outages.
    model.holds = lambda prompt, _: (
        model.calls["bad/1", 0] < 1
        if prompt.startswith("good")
        else prompt == "bad/1" and model.calls["bad/1", 0] and len(model.calls) < 14
    )
    async with job_in(tmp_path, model, **({"tasks": tasks} if entry == "stream" else {})) as job:
        with pytest.raises(JobError if entry == "stream" else Refused, match="it is gone"):
            await first_step(job, entry, tasks)
        assert rewards(await first_step(job, entry, good)) == [[1, 1]] * 6


@pytest.mark.parametrize(
    "models",
    [["policy", "judge"], ["", "judge"], ["qwen-7b", "qwen-72b"], ["a-3", "a-0"], ["a-3", "a-9"]],
)
async def test_a_second_model_stops_the_job_until_the_policy_is_named(model, tmp_path, models):
    tasks = [{"name": "a", "models": models}]
    async with job_in(tmp_path, model, step=3) as job:
        async with job.new_weights():
            pass
        with pytest.raises(JobError, match="trained_models"):
            await job.play(4, tasks)
    async with job_in(tmp_path, model, trained_models=models[0] or "policy") as job:
        [group] = await job.play(4, tasks)
    assert [one.turns for one in group] == [len(models) - 1] * 2


async def test_versions_of_one_adapter_are_one_model(model, tmp_path):
    tasks = [{"name": "a", "models": ["adapter-9", "adapter-10"]}]
    async with job_in(tmp_path, model) as job:
        with pytest.raises(JobError, match="trained_models"):  # No update has made a version.
            await job.play(1, tasks)
    async with job_in(tmp_path, model, step=9, fresh_rollouts=True) as job:
        async with job.new_weights():
            pass
        assert rewards(await job.play(10, tasks)) == [[1, 1]]


def reply_with(logprobs):
    items = [{"token": "x", "logprob": logprob} for logprob in logprobs]
    choice = {"index": 0, "message": {"role": "assistant", "content": "xx"}, "token_ids": [7, 7]}
    choice |= {"finish_reason": "stop", "logprobs": {"content": items}}
    return JSONResponse({"choices": [choice], "prompt_token_ids": [1]})


def masks(groups):
    return [[sum(one.mask) for one in rollout.trajectories] for [rollout] in groups]


@pytest.mark.parametrize("broken", [[None, None], ["nan", "nan"], []])
async def test_a_reply_without_logprobs_is_the_servers_failure(model, tmp_path, broken):
    tasks = [{"name": "b", "models": ["policy"] * 2}]
    async with job_in(tmp_path, model, group_size=1) as job:
        await job.play(1, [{"name": "a"}])
        await job.checkpoint()
        model.refuse = lambda _: reply_with(broken) if model.calls["b/0", 0] else None
        with pytest.raises(SetupError, match="without logprobs"):
            await job.play(2, tasks)
    model.refuse = lambda _: None
    async with job_in(tmp_path, model, group_size=1) as job:
        assert masks(await job.play(2, tasks)) == [[2]]
    assert not model.repeated


async def test_a_restart_without_a_repair_trains_on_no_part_of_a_broken_rollout(model, tmp_path):
    tasks = [{"name": "b", "models": ["policy"] * 2}]
    model.refuse = lambda _: reply_with([None, None]) if model.calls else None
    async with job_in(tmp_path, model, group_size=1) as job:
        with pytest.raises(SetupError):
            await job.play(1, tasks)
    async with job_in(tmp_path, model, group_size=1) as job:
        with pytest.raises(ValueError, match="no logprobs"):
            masks(await job.play(1, tasks))
    model.refuse = lambda _: None
    async with job_in(tmp_path, model, group_size=1) as job:
        assert masks(await job.play(1, tasks)) == [[2]]


async def test_a_single_bad_token_is_only_masked(model, tmp_path):
    async with job_in(tmp_path, model, group_size=1) as job:
        await job.play(1, [{"name": "a"}])
        model.refuse = lambda _: reply_with([None, -0.5])
        assert masks(await job.play(2, [{"name": "b"}])) == [[1]]


async def test_a_restart_samples_again_what_has_no_tokens_once_the_server_gives_them(
    model, tmp_path
):
    tasks = [{"name": "a"}, {"name": "b"}]
    model.gives_tokens = False
    for _ in range(2):
        async with job_in(tmp_path, model, group_size=1) as job:
            assert rewards(await job.play(1, tasks)) == [[1], [1]]
        assert not model.repeated
    model.gives_tokens = True
    async with job_in(tmp_path, model, group_size=1) as job:
        assert masks(await job.play(1, tasks)) == [[1], [1]]
