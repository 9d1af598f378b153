"""How forks and rewound rollouts handle timeouts, drops, saves and lost servers."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random

import pytest

from quiesce.participants.data_plane.plane import CAPTURE
from tests.branches.job import PARENT, ForkableJob
from tests.branches.support import REPLAYED, TASK, Drawing, members
from tests.harness.job import MODEL_S, ask
from tests.recovery.job import Transcript, generate, simulated


async def play_until_timeout(task, http):
    turns = 0
    try:
        async with asyncio.timeout(4.5 * MODEL_S):
            while True:
                await generate(http, turns)
                turns += 1
    except TimeoutError:
        await ask(http, "http://tools/add", {"n": 1})
        return {"reward": 1.0, "turns": turns}


@simulated
async def test_a_group_survives_losing_the_tool_server_while_its_forks_align_sessions(root):
    job = ForkableJob(root, environment=Drawing, **REPLAYED)
    await job.until_turn(4)
    await job.save()
    group = await job.fork(PARENT, 3)
    await asyncio.sleep(1.5)
    job.replace("tools")
    assert len(members(await job.trained(), group)) == 2


@pytest.mark.parametrize("kind", ["replay", "marked"])
@simulated
async def test_a_recovered_fork_never_rewinds_past_its_fork_point(root, kind):
    if kind == "replay":
        job = ForkableJob(root, environment=Drawing, **REPLAYED)
    else:  # Each tool server process returns different responses.
        job = ForkableJob(root, marked=True)
    await job.until_turn(4)
    await job.save()
    group = await job.fork(PARENT, 2, actions=["1001", "1002"])
    await asyncio.sleep(MODEL_S)
    job.replace("tools")
    forks = members(await job.trained(), group)
    left = sorted((sum(fork["shared"]), fork["tokens"][2]) for fork in forks)
    assert left == ([(2, 1001), (2, 1002)] if kind == "replay" else [])


@simulated
async def test_a_cancelled_runner_leaves_no_rows_or_runs(root):
    job = ForkableJob(root)
    await job.until_turn(0)
    await job.ended()
    parent = await job.trainer.does(job.runner().run(TASK))
    forking = job.trainer.process.start(job.runner().fork(parent, 2, n=3))
    await asyncio.sleep(1.5 * MODEL_S)
    forking.cancel()
    await asyncio.sleep(5 * MODEL_S)
    assert await job.trainer.plane.keys(CAPTURE) == {}
    assert [server.live_runs() for server in job.servers.values()] == [0] * 3


@pytest.mark.parametrize("after_s", [0.3, 2.5])
@simulated
async def test_a_fork_dropped_while_aligning_sessions_leaves_no_state_behind(root, after_s):
    job = ForkableJob(root)
    await job.until_turn(4)
    group = await job.fork(PARENT, 3)
    await asyncio.sleep(after_s)
    await job.trainer.does(job.trainer.rl.drop(group, "stale"))
    await job.trained()
    await asyncio.sleep(5)
    assert await job.trainer.plane.keys(CAPTURE) == {}
    assert [server.live_runs() for server in job.servers.values()] == [0] * 3
    assert not job.servers["tools"]._recovery_cache.by_rollout


@simulated
async def test_a_fork_has_the_effect_of_its_parents_timed_out_tool_call(root):
    """The parent stopped waiting, but the server applied the call, so the fork must see it too."""

    class Slow(Transcript):
        async def add(self, request):
            if (await request.json())["n"] == 0:
                await asyncio.sleep(15)
            return await super().add(request)

    async def loop(task, http):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(ask(http, "http://tools/add", {"n": 0}), 1)
        for turn in range(3):
            await generate(http, turn)
        return {
            "reward": 1.0,
            "heard": (await ask(http, "http://tools/add", {"n": 1}))["count"],
        }

    job = ForkableJob(root, loop=loop, environment=Slow)
    await job.until_turn(1)
    (fork,) = await job.trainer.does(job.runner().fork(PARENT))
    assert fork.result["heard"] == ["0@0", "1@0"]


@simulated
async def test_a_fork_after_a_timed_out_model_call_has_the_right_tokens(root):
    """The loop times out and retries. The fork point is the call that got a response."""

    async def loop(task, http):
        tokens = []
        for turn in range(3):
            try:
                await asyncio.wait_for(generate(http, turn), 2)
            except TimeoutError:
                tokens.append(int(await generate(http, turn)))
        return {"reward": 1.0, "tokens": tokens}

    job = ForkableJob(root, loop=loop)
    await job.until_turn(2)
    group = await job.fork(PARENT, 1)
    await asyncio.sleep(MODEL_S + 3)
    await job.save()
    await job.restart()
    await job.ended()
    rows = await job.trainer.rows()
    assert [r["token_ids"] == json.loads(r["result"])["tokens"] for r in members(rows, group)] == [
        True
    ] * 2
    assert job.start_overs() == []


@simulated
async def test_a_fork_has_the_deadline_of_its_parent_at_that_turn(root):
    job = ForkableJob(root, loop=play_until_timeout)
    await job.until_turn(0)
    parent = await job.trainer.does(job.runner().run(TASK))
    for turn in (2, 4):
        (fork,) = await job.trainer.does(job.runner().fork(parent, turn))
        assert fork.result == parent.result


@simulated
async def test_going_back_keeps_the_random_numbers_of_a_restored_run(root):
    """A loop that uses threads goes back, continues and restores without a mismatch."""

    async def loop(task, http):
        for turn in range(6):
            drawn = await asyncio.to_thread(lambda: random.random())
            await generate(http, (job.prompt(turn, []), drawn))
        return {"reward": 1.0}

    job = ForkableJob(root, loop=loop)
    await job.until_turn(4)
    await job.save()
    job.changed_from = 2
    await job.restart(if_diverged="go_back")
    await asyncio.sleep(2.5 * MODEL_S)
    await job.save()
    await job.fork(PARENT, 3)
    await asyncio.sleep(1.5 * MODEL_S)
    await job.save()
    await job.restart()
    await job.ended()
    assert (job.start_overs(), len(await job.trainer.rows())) == ([], 4)


@simulated
async def test_a_restore_does_not_renew_a_timeout(root):
    job = ForkableJob(root, loop=play_until_timeout)
    await job.until_turn(2)
    await job.save()
    await job.restart()
    await job.ended()
    assert json.loads((await job.trainer.rows())[PARENT]["result"])["turns"] == 4


@pytest.mark.parametrize("after_s", [0.5, 2.5])
@pytest.mark.parametrize("kind", ["fork", "back"])
@simulated
async def test_a_branch_saved_while_aligning_sessions_keeps_its_turns_and_action(
    root, kind, after_s
):
    job = ForkableJob(root, environment=Drawing, **REPLAYED)
    if kind == "back":
        saved = await job.saved()
        job.changed_from = 3
        await job.restart(if_diverged="go_back")
    else:
        await job.until_turn(5)
        group = await job.fork(PARENT, 4, actions=["1001", "1002"])
    await asyncio.sleep(after_s)
    await job.save()
    await job.restart(if_diverged="go_back")
    if kind == "back":
        assert await job.kept_turns(saved) == {3}
    else:
        forks = members(await job.trained(), group)
        assert sorted((sum(f["shared"]), f["tokens"][4]) for f in forks) == [(4, 1001), (4, 1002)]
