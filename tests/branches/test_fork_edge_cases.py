"""Edge cases of forking, such as unusual parents."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import uuid

import pytest
from starlette.responses import JSONResponse

from quiesce import Refused
from quiesce.controller import StepRollouts
from quiesce.participants.gym.protocol import wire
from quiesce.query import inspection
from tests.branches.job import PARENT, ForkableJob
from tests.branches.support import REPLAYED, TASK, Drawing, members
from tests.harness.job import MODEL_S, ask
from tests.recovery.job import Transcript, generate, simulated


def restarts(root, saved):
    return inspection.show(root / saved.snapshot)["facts"]["gym"]["restarts"]


class ById(Transcript):
    """A tool that looks up its sessions by an id in the request body."""

    async def add(self, request):
        said = await request.json()
        self.counts[said["id"]] = [*(self.counts.get(said["id"]) or ()), said["n"]]
        return JSONResponse({"count": self.counts[said["id"]]})


async def think_first(task, http):
    name, tokens = uuid.uuid4().hex, []
    await generate(http, "plan")
    for turn in range(3):
        tokens.append(token := int(await generate(http, turn)))
        heard = (await ask(http, "http://tools/add", {"id": name, "n": token}))["count"]
    return {"reward": 1.0, "tokens": tokens, "heard": heard}


@simulated
async def test_a_fork_before_the_first_mutation_leaves_an_unforkable_parents_session_alone(root):
    job = ForkableJob(root, forkable=False, loop=think_first, environment=ById, **REPLAYED)
    await job.start_trainer().restore()
    await asyncio.sleep(1.5 * MODEL_S)
    await job.fork(PARENT, 1)
    await job.ended()
    assert job.trainer.rl.conservation()["dropped"] == 1
    parent = json.loads((await job.trainer.rows())[PARENT]["result"])
    assert parent["heard"] == parent["tokens"]


@simulated
async def test_a_fork_whose_shared_turns_only_read_is_saved(root):
    async def loop(task, http):
        await ask(http, "http://tools/look", {})
        for turn in range(6):
            await generate(http, turn)
        return {"reward": 1.0}

    job = ForkableJob(root, loop=loop)
    await job.until_turn(1)
    await job.fork(PARENT, 1)
    await asyncio.sleep(2.5 * MODEL_S)
    assert restarts(root, await job.save()) == {}


def uneven_job(root):
    """Return a job whose loop makes two concurrent model calls, of which the first takes longer."""

    async def delay(request):
        if b"slow" in await request.body():
            await asyncio.sleep(MODEL_S)

    async def loop(task, http):
        tokens = [*await asyncio.gather(generate(http, "slow"), generate(http, "quick"))]
        await asyncio.sleep(30)
        tokens.append(await generate(http, tokens))
        return {"reward": 1.0, "tokens": list(map(int, tokens))}

    job = ForkableJob(root, loop=loop)
    job.model.before = delay
    return job


@simulated
async def test_a_row_marks_the_shared_calls_even_if_an_unshared_call_comes_first(root):
    job = uneven_job(root)
    await job.start_trainer().restore()
    await asyncio.sleep(1.5 * MODEL_S)
    group = await job.fork(PARENT)
    await job.ended()
    rows = await job.trainer.rows()
    for fork in members(rows, group):
        of_the_parent = [token in rows[PARENT]["token_ids"] for token in fork["token_ids"]]
        assert fork["shared"] == of_the_parent == [0, 1, 0]


@simulated
async def test_a_fork_with_an_unshared_turn_before_a_shared_one_survives_a_restore(root):
    job = uneven_job(root)
    await job.start_trainer().restore()
    await asyncio.sleep(1.5 * MODEL_S)
    await job.fork(PARENT)
    await asyncio.sleep(2.5 * MODEL_S)
    saved = await job.save()
    inspection.verify(root / saved.snapshot)
    await job.restart()
    await job.ended()
    assert (restarts(root, saved), job.start_overs()) == ({}, [])


@simulated
async def test_a_snapshot_taken_while_a_runner_forks_can_be_restored(root):
    job = ForkableJob(root)
    await job.until_turn(3)
    job.trainer.process.start(job.runner().fork(PARENT, 2))
    await asyncio.sleep(MODEL_S)
    saved = await job.save()
    inspection.verify(root / saved.snapshot)
    await job.restart()
    assert len(await job.trained()) == 2


@simulated
async def test_a_fork_that_starts_over_does_not_reuse_its_old_session_in_the_app(root):
    attempts = itertools.count(1)

    async def loop(task, http):
        attempt = next(attempts)
        result = await ForkableJob.loop(job, task, http)
        assert attempt != job.group_size + 1
        return result

    job = ForkableJob(root, loop=loop, environment=Drawing, **REPLAYED)
    await job.until_turn(3)
    group = await job.fork(PARENT, 2, n=1)
    assert [sum(row["shared"]) for row in members(await job.trained(), group)] == [2]
    assert job.start_overs() == ["loop_failed"]


async def overloaded(_):
    return JSONResponse({"error": "overloaded"}, 503)


@pytest.mark.parametrize("actions", [None, ["1001"]])
@simulated
async def test_a_rollout_whose_last_model_call_failed_is_forked_at_its_last_turn(root, actions):
    job = ForkableJob(root)
    await job.until_turn(0)
    await job.ended()
    runner, does = job.runner(), job.trainer.does
    playing = job.trainer.process.start(runner.run(TASK))
    await asyncio.sleep(2.5 * MODEL_S)
    job.model.before = overloaded
    parent = await does(playing)
    assert (parent.turns, bool(parent.error)) == (3, True)
    job.model.before = None
    (fork,) = await does(runner.fork(parent, actions=actions))
    assert fork.error is None


@pytest.mark.parametrize("between", ["sleep", "thread"])
@simulated
async def test_forks_draw_their_own_seed_for_their_first_call(root, between):
    async def loop(task, http):
        seeds = []
        for _ in range(3):
            seeds.append(random.randrange(2**31))
            await (asyncio.sleep(0.1) if between == "sleep" else asyncio.to_thread(int))
            await generate(http, seeds[-1])
        return {"reward": 1.0, "seeds": seeds}

    job = ForkableJob(root, loop=loop)
    await job.until_turn(0)
    runner, does = job.runner(), job.trainer.does
    parent = await does(runner.run(TASK))
    forks = await does(runner.fork(parent, 1, n=3))
    assert len({fork.result["seeds"][1] for fork in forks}) == 3


@pytest.mark.parametrize(("choice", "shared"), [("go_back", [2, 2]), ("start_over", [])])
@simulated
async def test_a_queued_fork_goes_back_or_is_dropped_after_a_changed_loop(root, choice, shared):
    job = ForkableJob(root)
    job.concurrency = 2
    await job.until_turn(3)
    group = await job.fork(PARENT, 3)
    await job.save()
    job.changed_from = 2
    await job.restart(if_diverged=choice)
    assert [sum(row["shared"]) for row in members(await job.trained(), group)] == shared


@simulated
async def test_a_runner_returns_a_rollout_whose_codec_cannot_export(root):
    class Bad(Transcript):
        def export_session(self, rollout_id):
            raise RuntimeError("not now")

    job = ForkableJob(root, environment=Bad)
    await job.until_turn(0)
    assert (await job.trainer.does(job.runner().run(TASK))).finished


@simulated
async def test_a_parent_in_a_long_tool_call_can_be_forked(root):
    class Slow(Transcript):
        async def add(self, request):
            if len(self.counts.get(request.headers[wire.ROLLOUT]) or ()) == 2:
                await asyncio.sleep(300)
            return await super().add(request)

    job = ForkableJob(root, environment=Slow)
    await job.until_turn(3)
    assert await job.fork(PARENT, 1)


@simulated
async def test_dropping_a_fork_does_not_requeue_a_prompt(root):
    job = ForkableJob(root)
    await job.until_turn(2)
    group = await job.fork(PARENT)
    rl = job.trainer.rl
    await job.trainer.does(rl.drop(group, "stale", put_back=True))
    await job.ended()
    assert rl.loader.drawn == 1


@simulated
async def test_a_fork_that_starts_over_keeps_its_shared_rows(root):
    failed = False

    async def loop(task, http):
        nonlocal failed
        result = await ForkableJob.loop(job, task, http)
        if task["generation"] == 0 and result["tokens"][-1] > 12 and not failed:
            failed = True
            raise RuntimeError
        return result

    job = ForkableJob(root, loop=loop)
    await job.until_turn(3)
    group = await job.fork(PARENT, 2)
    await asyncio.sleep(6 * MODEL_S)
    await job.save()
    await job.restart()
    await job.ended()
    assert failed
    rows = await job.trained()
    assert [sum(r["shared"]) for r in members(rows, group)] == [2, 2]


@pytest.mark.parametrize("after_s", [0, 5])
@simulated
async def test_a_save_during_a_long_fork_loses_nothing(root, after_s):
    job = ForkableJob(root)
    job.turns = 24
    await job.until_turn(22)
    group = await job.fork(PARENT, 21, n=1)
    await asyncio.sleep(after_s)
    assert restarts(root, await job.save()) == {}
    await job.restart()
    rows = await job.trained()
    assert members(rows, group)[0]["tokens"][:21] == rows[PARENT]["tokens"][:21]
    assert job.start_overs() == []


async def test_step_rollouts_refuse_forks():
    steps = StepRollouts(None, None, None, group_size=2)
    with pytest.raises(Refused, match=r"not_forkable.*Runner"):
        await steps.rl.fork(PARENT)
