"""A recovered rollout's tokens, session and clock all belong to one history (L4, L5, L10)."""

from __future__ import annotations

import asyncio

import httpx
import pytest

from quiesce.participants.data_plane.plane import CAPTURE
from quiesce.participants.gym.protocol.placement import home
from quiesce.servers.runs.service_router import ServiceRouter
from tests.gym_world import Counter
from tests.harness.job import MODEL_S, ask
from tests.recovery.job import REPLICAS, ROLLOUTS, RecoveryJob, Sampling, generate, simulated


@simulated
async def test_a_policy_server_that_wakes_up_late_overwrites_no_token(root):
    job = Sampling(root, REPLICAS)
    job.turns = 12
    await job.begin()
    frozen = job.network.hosts[home("p0_g0", ["policy/0", "policy/1"])].process
    frozen.stop()
    await asyncio.sleep(110.0)
    assert not job.trainer.working.done()
    frozen.go_on()
    await job.finish()


@simulated
async def test_late_rows_of_a_policy_server_that_has_moved_overwrite_no_token(root):
    job = Sampling(root, agent={"locate": lambda name: job.servers[name]})
    await job.begin(then=0.5)
    late = [call.row for call in job.servers["policy"]._in_flight]
    assert late
    job.replace("policy")
    await asyncio.sleep(2 * MODEL_S)
    plane = job.trainer.rl.plane
    other, *_ = (await plane.get_rows(CAPTURE, await plane.keys(CAPTURE))).values()
    await plane.put_rows(CAPTURE, dict.fromkeys(late, other), {})
    await job.finish()


@pytest.mark.parametrize("revision", [2, 3, 4])
@simulated
async def test_a_journal_does_not_continue_with_the_session_of_another_history(root, revision):
    """The session is rebuilt with different responses, then the agent reloads its saved journal."""

    # With these prompts, both histories make the same calls.
    job = Sampling(root, group_size=1, marked=True, prompt=lambda turn, _: turn)
    await job.begin(save_after=3, then=0)
    for file in root.glob("*/gym/resource/tools/*"):
        file.write_text("damaged")
    job.replace("tools")
    sessions = job.servers["tools"]._sessions.entries
    async with asyncio.timeout(600):
        while [session.revision for session in sessions.values()] != [revision]:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
    job.replace("agent")
    await job.finish()


@simulated
async def test_concurrent_calls_keep_their_order_from_one_recovery_to_the_next(root):
    job = Sampling(root, group_size=1, width=2)
    await job.start_trainer().restore()
    for _ in range(3):
        await asyncio.sleep(1.8 * MODEL_S)
        job.replace("tools")
    await job.finish()


@simulated
async def test_rebuilding_a_session_does_not_count_against_the_loops_timeout(root):
    class Slow(Counter):
        async def add(self, request):
            await asyncio.sleep(5.0)
            return await super().add(request)

    async def loop(task, http):
        for turn in range(5):
            await generate(http, turn)
            async with asyncio.timeout(12.0):
                added = await ask(http, "http://tools/add", {"n": 1})
        return {"reward": 1.0, **added}

    job = RecoveryJob(root, loop=loop, environment=Slow)
    await job.begin(save_after=None, then=6.5)
    job.replace("tools")
    assert await job.results() == [{"reward": 1.0, "count": 5}] * ROLLOUTS
    assert (len(job.effects), job.start_overs()) == ((4 + 5) * ROLLOUTS, [])


def test_a_displaced_rollout_does_not_change_the_path_of_calls_to_other_servers():
    urls = {"policy/0": "http://a", "policy/1": "http://b", "tools": "http://tools:8000/env"}
    neighbours = ServiceRouter(urls, httpx.AsyncBaseTransport(), "policy")
    lost = home("moved", ["policy/0", "policy/1"])
    neighbours.set_lost_servers([lost])
    assert neighbours.server_for("policy", "moved") != lost
    request = httpx.Request("POST", neighbours.url_for("tools", "other", b"/add"))
    neighbours.send_to("tools", request)
    assert request.url == "http://tools:8000/env/add"


@pytest.mark.parametrize(
    ("server", "cause"), [("agent", "server_lost"), ("tools", "revision_mismatch")]
)
@simulated
async def test_recovered_rollouts_are_counted_by_cause(root, server, cause):
    job = RecoveryJob(root)
    await job.begin()
    job.replace(server)
    await job.finish()
    costs = job.trainer.rl.costs.totals()
    assert costs["rollouts_recovered"] == costs[f"rollouts_recovered/{cause}"] == ROLLOUTS
    assert costs["start_overs"] == 0
