"""Forks share their parent's history up to the fork point, and nothing later."""

from __future__ import annotations

import asyncio
import json
import random

import pytest
from attrs import evolve

from quiesce import Refused, rollouts
from quiesce.participants.data_plane.plane import CAPTURE
from quiesce.participants.gym.protocol import wire
from quiesce.query import inspection
from tests.branches.job import PARENT, ForkableJob, consistent
from tests.branches.support import REPLAYED, TASK, Drawing, Stamping, members
from tests.harness.job import MODEL_S
from tests.recovery.job import REPLICAS, SINGLE, Sampling, generate, simulated


def assert_forked(rows, group, turn, n=2):
    parent, forks = rows[PARENT]["tokens"], members(rows, group)
    assert len(forks) == n
    for fork in forks:
        assert fork["tokens"][:turn] == parent[:turn]
        assert fork["token_ids"] == fork["tokens"]
        assert (fork["parent"], fork["turns"]) == (PARENT, ForkableJob.turns)
        assert fork["shared"] == [1] * turn + [0] * (ForkableJob.turns - turn)
    own = [token for row in (rows[PARENT], *forks) for token in row["tokens"][turn:]]
    assert len(own) == len(set(own)) == (n + 1) * (ForkableJob.turns - turn)


@pytest.mark.parametrize("names", [SINGLE, REPLICAS], ids=["single", "replicas"])
@pytest.mark.parametrize("turn", [0, 1, 3, None])
@simulated
async def test_forks_of_a_live_rollout_are_trained_on_like_any_group(root, names, turn):
    job = ForkableJob(root, names)
    await job.until_turn(3)
    group = await job.fork(PARENT, turn, n=3)
    assert_forked(await job.trained(), group, 3 if turn is None else turn, n=3)
    rl = job.trainer.rl
    assert (rl.conservation()["forked"], rl.open_groups, rl.forks.points) == (1, 2, {})
    assert await rl.claim(1, [group]) == (group,)
    assert await rl.plane.keys(CAPTURE) == {}


@simulated
async def test_a_fork_can_be_given_its_next_action_and_has_no_tokens_for_it(root):
    job = ForkableJob(root)
    await job.until_turn(3)
    group = await job.fork(PARENT, 2, actions=["1001", None])
    rows = await job.trained()
    given, sampled = members(rows, group)
    assert given["tokens"][:3] == [*rows[PARENT]["tokens"][:2], 1001]
    assert given["token_ids"] == [token for token in given["tokens"] if token != 1001]
    assert sampled["token_ids"] == sampled["tokens"]


@pytest.mark.parametrize("names", [SINGLE, REPLICAS], ids=["single", "replicas"])
@simulated
async def test_a_codec_copies_a_session_that_replay_cannot_rebuild(root, names):
    job = ForkableJob(root, names, environment=Stamping)
    await job.until_turn(3)
    group = await job.fork(PARENT, n=4)
    assert_forked(await job.trained(), group, 3, n=4)


@simulated
async def test_forking_an_unreplayable_session_at_an_earlier_turn_fails_before_generating(root):
    job = ForkableJob(root, environment=Stamping)
    await job.until_turn(3)
    asked = []
    job.intercept(lambda name, request: asked.append((name, request.headers.get(wire.ROLLOUT, ""))))
    with pytest.raises(Refused, match=r"not_forkable.*tools/add returned a different"):
        await job.trainer.does(job.runner().fork(PARENT, 2))
    group = await job.fork(PARENT, 2)
    assert members(await job.trained(), group) == []
    assert job.trainer.rl.conservation()["dropped"] == 1
    assert {rollout for name, rollout in asked if name == "policy"} <= {"", PARENT, "p0_g1"}


@pytest.mark.parametrize("turn", [1, 3])
@simulated
async def test_a_session_without_a_codec_is_rebuilt_with_the_same_random_numbers(root, turn):
    job = ForkableJob(root, environment=Drawing, **REPLAYED)
    await job.until_turn(3)
    group = await job.fork(PARENT, turn)
    assert_forked(await job.trained(), group, turn)


@pytest.mark.parametrize(
    ("tools", "why"),
    [
        ({"codec": None}, "no state to copy"),
        ({"isolation": "shared"}, "share their state"),
        ({"forkable": False}, "forkable=True"),
    ],
)
@simulated
async def test_an_unforkable_tool_server_refuses_the_fork_and_changes_nothing(root, tools, why):
    job = ForkableJob(root, **tools)
    await job.until_turn(2)
    with pytest.raises(Refused, match=f"not_forkable.*tools cannot fork a session.*{why}"):
        await job.fork(PARENT)
    assert len(await job.trained()) == job.group_size


@simulated
async def test_an_unforkable_server_refuses_a_fork_that_was_not_announced(root):
    job = ForkableJob(root, forkable=False)
    await job.until_turn(2)

    async def silent(*_):
        pass

    job.trainer.rl.gym.offer = silent
    with pytest.raises(Refused, match=r"not_forkable.*forkable=True"):
        await job.trainer.does(job.runner().fork(PARENT))


@pytest.mark.parametrize(
    ("arguments", "error", "why"),
    [
        ({"parent": "p9_g9"}, Refused, "agent server has p9_g9"),
        ({"turn": 3}, ValueError, "has 2 finished turns"),
        ({"turn": -1}, ValueError, "has 2 finished turns"),
        ({"n": 0}, ValueError, "n >= 1"),
        ({"n": 2, "actions": ["1"]}, ValueError, "n=2 and 1 actions"),
        ({"actions": "left"}, ValueError, r"\[action\]"),
        ({"actions": [7]}, ValueError, "ToolCalls .* not 7"),
    ],
)
@simulated
async def test_fork_rejects_bad_arguments(root, arguments, error, why):
    job = ForkableJob(root)
    await job.until_turn(2)
    with pytest.raises(error, match=why):
        await job.fork(**{"parent": PARENT} | arguments)
    assert job.trainer.rl.open_groups == 1


@pytest.mark.parametrize(
    ("agent", "why"),
    [({"record_requests": False}, "task was not recorded"), ({"mode": "restart_only"}, "replay")],
)
@simulated
async def test_an_agent_that_cannot_fork_reports_why(root, agent, why):
    job = ForkableJob(root, agent=agent)
    await job.until_turn(2)
    with pytest.raises(Refused, match=f"not_forkable.*{why}"):
        await job.trainer.does(job.runner().fork(PARENT))


@pytest.mark.sampled(4)
@pytest.mark.parametrize("after_s", [0.0, 0.5, 1.5, 2.5, MODEL_S, 2 * MODEL_S])
@pytest.mark.parametrize("concurrency", [2, 100], ids=["queued", "running"])
@simulated
async def test_forks_survive_a_crash_at_any_point(root, concurrency, after_s):
    """This includes forks that are still queued or are rebuilding their sessions."""
    job = ForkableJob(root)
    job.concurrency = concurrency
    await job.until_turn(3)
    group = await job.fork(PARENT, 2)
    await asyncio.sleep(after_s)
    saved = await job.save()
    inspection.verify(root / saved.snapshot)
    assert inspection.show(root / saved.snapshot)["facts"]["gym"]["restarts"] == {}
    await job.restart()
    assert_forked(await job.trained(), group, 2)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("lost", ["agent", "tools", "policy"])
@pytest.mark.parametrize("after_s", [0.5, MODEL_S])
@simulated
async def test_forks_survive_a_lost_server(root, lost, after_s):
    job = ForkableJob(root)
    await job.until_turn(3)
    await job.save()
    group = await job.fork(PARENT, 2)
    await asyncio.sleep(after_s)
    job.replace(lost)
    assert_forked(await job.trained(), group, 2)


@simulated
async def test_a_saved_rollout_is_forked_with_its_saved_session(root):
    job = ForkableJob(root, environment=Stamping)
    await job.until_turn(2)
    await job.save()
    await job.ended()
    (parent,) = rollouts.read(root, forkable=True, rollout_id=PARENT)
    group = await job.fork(parent)
    await job.trainer.does(job.trainer.pump.run())
    assert_forked(await job.trained(), group, parent.turns)
    (bare,) = rollouts.read(root, rollout_id=PARENT)
    with pytest.raises(Refused, match="forkable=True"):
        await job.fork(bare)


@simulated
async def test_a_kept_rollout_is_forked_when_nothing_else_is_left_of_it(root):
    job = ForkableJob(root)
    job.keeps = True
    await job.until_turn(0)
    await job.ended()
    (parent,) = rollouts.read(root, forkable=True, rollout_id=PARENT)
    group = await job.fork(parent, 4)
    await job.trainer.does(job.trainer.pump.run())
    assert_forked(await job.trained(), group, 4)
    assert {h.parent for h in rollouts.read(root)} == {None, PARENT}


@simulated
async def test_a_runner_can_fork_a_fork_and_leaves_nothing_behind(root):
    job = ForkableJob(root, REPLICAS)
    await job.until_turn(0)
    runner, does = job.runner(), job.trainer.does
    first = await does(runner.run(TASK))
    (second,) = await does(runner.fork(first, 1, actions=["1001"]))
    third, fourth = await does(runner.fork(second, 3, n=2))
    (fifth,) = await does(runner.fork(third, 0))
    one, two, three, four, five = (
        consistent(history.result) for history in (first, second, third, fourth, fifth)
    )
    assert (two[:2], three[:3], four[:3]) == ([one[0], 1001], two[:3], two[:3])
    assert len({one[3], two[3], three[3], four[3]}) == 4
    assert not set(five) & set(three)
    assert (third.parent, third.turns, third.task) == (second.rollout_id, ForkableJob.turns, TASK)
    assert [row["token_ids"][0] for row in third.rows.values()] == [three[0], *three[2:]]
    await asyncio.sleep(1)
    assert await job.trainer.plane.keys(CAPTURE) == {}
    assert [server.live_runs() for server in job.servers.values()] == [0] * len(REPLICAS)


@simulated
async def test_forks_draw_the_parents_random_numbers_up_to_their_turn_and_their_own_after(root):
    async def loop(task, http):
        drawn = []
        for _ in range(job.turns):
            drawn.append(random.random())
            await generate(http, drawn)
        return {"reward": 1.0, "drawn": drawn}

    job = ForkableJob(root, loop=loop)
    await job.until_turn(3)
    group = await job.fork(PARENT, 2)
    await asyncio.sleep(1.5 * MODEL_S)
    await job.save()
    await job.restart()
    await job.ended()
    rows = await job.trainer.rows()
    drawn = [json.loads(row["result"])["drawn"] for row in (rows[PARENT], *members(rows, group))]
    assert [len(set(numbers)) for numbers in zip(*drawn, strict=True)] == [1, 1, 3, 3, 3, 3]
    assert job.start_overs() == []


@pytest.mark.sampled(3)
@pytest.mark.parametrize("turn", range(7))
@simulated
async def test_a_loop_with_calls_in_parallel_is_forked_at_each_turn(root, turn):
    job = ForkableJob(
        root, turns=2, width=3, loop=lambda task, http: Sampling.loop(job, task, http)
    )
    await job.until_turn(0)
    parent = await job.trainer.does(job.runner().run(TASK))
    (fork,) = await job.trainer.does(job.runner().fork(parent, turn))
    then, now = ([row["token_ids"][0] for row in h.rows.values()] for h in (parent, fork))
    assert now[:turn] == then[:turn]
    assert not set(now[turn:]) & set(then)
    heard = max(fork.result["answers"], key=len)
    assert sorted(int(word.partition("@")[0]) for word in heard) == sorted(now)


@simulated
async def test_a_fork_is_refused_if_its_only_saved_session_is_another_rollouts(root):
    job = ForkableJob(root, environment=Stamping)
    await job.until_turn(2)
    rl, does = job.trainer.rl, job.trainer.does
    parent = await does(rl.history(PARENT))
    sibling = await does(rl.history("p0_g1"))
    with pytest.raises(Refused, match="not_forkable"):
        await does(job.runner().fork(evolve(parent, sessions=sibling.sessions)))


@simulated
async def test_a_session_of_another_rollout_is_not_mistaken_for_the_parents(root):
    job = ForkableJob(root)
    await job.until_turn(2)
    rl, does = job.trainer.rl, job.trainer.does
    parent, sibling = await does(rl.history(PARENT)), await does(rl.history("p0_g1"))
    group = await job.fork(evolve(parent, sessions=sibling.sessions))
    await job.save()
    await job.restart()
    assert_forked(await job.trained(), group, 2)
    assert job.start_overs() == []
