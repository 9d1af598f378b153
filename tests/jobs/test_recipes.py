"""Samplers, filters, going back, skipped updates, background checkpoints and metrics."""

import asyncio
import json
import math
import signal
import threading
from functools import partial
from pathlib import Path

import pytest

from quiesce import Job
from quiesce.controller import padded_batch
from quiesce.jobs.playing import verdicts
from tests.jobs import agents
from tests.jobs.model import until
from tests.jobs.support import expected, finish, options, python, saved_turns, tasks_of

TRAINER = Path(__file__).with_name("recipe_trainer.py")


def flat(groups):
    return [rollout for group in groups for rollout in group]


async def push(job):
    async with job.new_weights():
        pass


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["sampler", "generator"])
def test_a_filtered_stream_trains_each_task_once_through_a_kill(model, tmp_path, kind):
    steps = {}
    for kill_at, expected_code in ((3, -signal.SIGKILL), (0, 0)):
        with python(TRAINER, model.url, kind, kill_at, cwd=tmp_path) as process:
            code, out, err = finish(process)
        assert code == expected_code, err
        steps |= {step: rest for step, *rest in map(json.loads, out.splitlines())}
    trained = sorted(name for names, _ in steps.values() for name in names)
    assert trained == [f"e{epoch}n{number}" for epoch in (0, 1) for number in (1, 2, 4, 5)]
    assert [len(names) for names, _ in steps.values()] == [2] * 4
    if kind == "sampler":  # Step 3 was trained twice, and counts once.
        assert steps[4][1] == dict.fromkeys("1234", 2)


class Pools:
    """A sampler that learns from `keep`, which rejects the tasks with odd numbers."""

    def __init__(self):
        self.drawn = 0
        self.outcomes = []

    def __iter__(self):
        while self.drawn < 10:
            self.drawn += 1
            yield {"name": f"t{self.drawn}", "number": self.drawn, "turns": 1}

    async def keep(self, group):
        await asyncio.sleep(0)
        tokens = [bytes(one.row["token_ids"]).decode() for one in group]
        assert tokens == [expected(group[0].task, n)["said"][1] for n in (0, 1)]
        self.outcomes.append(group[0].task["number"])
        return group[0].task["number"] % 2 == 0

    def state_dict(self):
        return {"drawn": self.drawn, "outcomes": self.outcomes}

    def load_state_dict(self, state):
        self.drawn = state["drawn"]
        self.outcomes = state["outcomes"]


async def test_a_sampler_gets_each_verdict_once_through_two_restarts(model, tmp_path):
    calls_when_judged = {}

    async def train(checkpoint_at, last_step):
        pools = Pools()
        async with Job(tmp_path, **options(model.url, tasks=pools)) as job:
            await push(job)
            async for _ in job.stream(1, keep=pools.keep):
                if job.step == checkpoint_at:
                    # The next step's group is accepted before the checkpoint, and trained after it.
                    accepted = min(5, job.step + 1)
                    await until(lambda n=accepted: sum(1 - it % 2 for it in pools.outcomes) >= n)
                    await job.checkpoint()
                if job.step == last_step:
                    break
                await push(job)
            rows = await job._runtime.plane.keys("train")
        # A restart may repeat the calls that were in flight, but none of a judged group.
        for number in pools.outcomes:
            calls = [model.calls[f"t{number}/{member}", 0] for member in (0, 1)]
            assert calls_when_judged.setdefault(number, calls) == calls != [0, 0]
        return sorted(pools.outcomes), list(rows)

    await train(checkpoint_at=1, last_step=3)
    await train(checkpoint_at=None, last_step=4)
    outcomes, _ = await train(checkpoint_at=5, last_step=None)
    assert outcomes == list(range(1, 11))
    assert await train(checkpoint_at=None, last_step=None) == (outcomes, [])


async def test_a_background_checkpoint_lacks_what_the_next_step_teaches(model, tmp_path):
    pools = Pools()
    judged = []
    is_writing = asyncio.Event()

    async def keep(group):
        judged.append(group)
        if len(judged) == 3:
            await is_writing.wait()
            await asyncio.sleep(1.5)
        return True

    async with Job(tmp_path, **options(model.url, tasks=pools)) as job:
        await push(job)
        async for _ in job.stream(1, max_staleness=3, keep=keep):
            pools.outcomes.append(job.step)
            if job.step == 2:
                break
            await push(job)
            await until(lambda: len(judged) >= 3)
            writing = asyncio.create_task(job.checkpoint(step=job.step))
            is_writing.set()
        await writing
    pools = Pools()
    async with Job(tmp_path, **options(model.url, tasks=pools)) as job:
        assert (job.step, pools.outcomes) == (1, [1])


async def test_a_checkpoint_ends_although_keep_waits_for_its_caller(model, tmp_path, monkeypatch):
    monkeypatch.setattr(verdicts, "WAIT_S", 0.05)
    pools = Pools()
    lock = asyncio.Lock()
    judged = []

    async def keep(group):
        judged.append(group)
        pools.outcomes.append("first half")
        if len(judged) == 2:
            await lock.acquire()
        pools.outcomes.append("second half")
        return True

    async with Job(tmp_path, **options(model.url, tasks=pools)) as job:
        await push(job)
        stream = job.stream(1, keep=keep)
        async with lock:
            await anext(stream)
            await until(lambda: len(judged) >= 2)
            await job.checkpoint()
        await anext(stream)
    pools = Pools()
    async with Job(tmp_path, **options(model.url, tasks=pools)) as job:
        assert (job.step, pools.outcomes) == (1, ["first half", "second half"] * 2)


async def test_fresh_rollouts_teach_a_sampler_nothing_of_the_abandoned_weights(model, tmp_path):
    pools = Pools()
    async with Job(tmp_path, **options(model.url, tasks=pools)) as job:
        await push(job)
        async for _ in job.stream(1, max_staleness=0, keep=pools.keep):
            if job.step == 1:
                await job.checkpoint()
            await push(job)
        await job.save()
    pools = Pools()
    async with Job(tmp_path, **options(model.url, tasks=pools, step=1, fresh_rollouts=True)) as job:
        await push(job)
        async for _ in job.stream(1, max_staleness=0, keep=pools.keep):
            await push(job)
        await job.checkpoint()
        assert not await job._runtime.plane.keys("train")
    assert sorted(pools.outcomes) == [1, 2, 4, 6, 8, 10]


async def test_going_back_marks_the_abandoned_rollouts_or_plays_them_again(model, tmp_path):
    def job_at(**more):
        return Job(tmp_path, **options(model.url, tasks=iter(tasks_of(0, 4)), **more))

    async with job_at() as job:
        await push(job)
        async for _ in job.stream(1, max_staleness=0):
            await push(job)
            if job.step in (1, 4):
                await job.checkpoint()
    async with job_at(step=1, fresh_rollouts=False) as job:
        await push(job)
        stream = job.stream(1, max_staleness=0)
        await anext(stream)
        await push(job)
        batch = padded_batch(flat(await anext(stream)))
    assert not model.repeated
    assert batch["is_rolled_back"].all()
    assert (batch["rolled_back"] == batch["loss_mask"]).all()

    names = []
    async with job_at(step=1, fresh_rollouts=True) as job:
        await push(job)
        async for groups in job.stream(1, max_staleness=0):
            assert not padded_batch(flat(groups))["rolled_back"].any()
            names.append(groups[0][0].task["name"])
            if job.step < 4:  # The stream ends without the last weights.
                await push(job)
    assert names == ["s0t1", "s0t2", "s0t3"]
    assert {prompt.split("/")[0] for prompt, _ in model.repeated} == set(names)


async def test_a_stream_continues_after_a_skipped_update_and_raises_its_users_errors(
    model, tmp_path
):
    def failing():
        yield from tasks_of(0, 4)
        raise OSError("The data set is unreachable.")

    async with Job(tmp_path, **options(model.url, tasks=failing())) as job:
        await push(job)
        stream = job.stream(1, max_staleness=0)
        await anext(stream)
        await job.checkpoint()
        await push(job)
        await anext(stream)
        job.skip_update()
        [[rollout, _]] = await anext(stream)
        assert set(rollout.row["policy_version"]) == {1}
    async with Job(tmp_path, **options(model.url, tasks=failing())) as job:
        await push(job)
        stream = job.stream(1, max_staleness=0)
        await anext(stream)
        await push(job)  # This time, step 2 changes the weights.
        [[rollout, _]] = await anext(stream)
        assert (rollout.task["name"], set(rollout.row["policy_version"])) == ("s0t2", {2})

        await push(job)
        with pytest.raises(ZeroDivisionError):
            await anext(job.stream(1, max_staleness=0, keep=lambda _: 1 / 0))
        [[rollout, _]] = await anext(job.stream(1, max_staleness=0))
        assert rollout.task["name"] == "s0t3"
        await push(job)
        for _ in range(2):  # The generator now seems to have ended.
            with pytest.raises(OSError, match="unreachable"):
                await anext(job.stream(1, max_staleness=0))


async def measured(task, model):
    if task["name"] == "broken" and task["generation"]:
        raise KeyError("answer")
    await agents.add_up(task, model=model)
    score = task["generation"] or math.nan
    return {"reward": task["generation"], "parts": {"score": score, "valid": True}}


async def test_a_step_plays_and_is_saved_beside_a_checkpoint_and_has_metrics(model, tmp_path):
    agent = partial(measured, model=f"{model.url}/v1")
    written = threading.Event()
    async with Job(tmp_path, **options(model.url, agent=agent, on_error="return")) as job:
        await push(job)
        await job.play(1, tasks_of(1))
        await push(job)
        writing = asyncio.create_task(job.checkpoint(written.wait, step=1))
        model.holds = lambda prompt, turn: turn == 2
        columns = {"name": ["good", "broken"], "turns": [3, 3]}
        playing = asyncio.create_task(job.play(2, columns))
        try:
            await until(lambda: saved_turns(tmp_path).count(2) == 3)
            model.release()
            groups = await playing
            metrics = job.metrics()
            assert job.metrics(groups).items() <= metrics.items()
            await push(job)
        finally:
            asyncio.get_running_loop().call_later(0.1, written.set)
    await writing

    assert math.isnan(groups[0][0].result["parts"]["score"])
    assert padded_batch(flat(groups)[:3])["is_failed"].tolist() == [False] * 3
    assert all(type(value) in (int, float) and math.isfinite(value) for value in metrics.values())
    assert 0 < metrics["duration_s/min"] <= metrics["duration_s/max"] <= metrics["wait_s"]
    expected = {
        "rollouts": 4,
        "reward/mean": 1 / 4,
        "reward/survivor_mean": 1 / 3,
        "reward/uniform_groups": 0.5,
        "turns/max": 3,
        "ends/agent_error": 0.25,
        "ends/timeout": 0,
        "marks/failed": 0.25,
        "staleness/max": 0,
        "result/parts/score": 1,
        "result/parts/valid": 1,
        "costs/turns_redone": 0,
    }
    assert {name: metrics[name] for name in expected} == expected
    async with Job(tmp_path, **options(model.url, agent=agent, on_error="return")) as job:
        assert job.step == 1
        again = await job.play(2, columns)
    assert math.isnan(again[0][0].result["parts"]["score"])
    assert not model.repeated
