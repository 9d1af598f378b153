"""Which calls of an agent loop may proceed, which must wait, and which are never saved (H5, H9)."""

from __future__ import annotations

import asyncio
import contextlib

import httpx
import pytest

from quiesce.participants.gym.protocol import wire
from quiesce.servers.runs.calls import CallSender
from tests.gym_world import TIMED, GymHarness, code, drain, fence, settle, until
from tests.unit.quiesce.servers.agent.support import (
    ADD,
    ASK,
    MODEL,
    agent_close,
    commit_agent,
    make_flaky,
    parked,
    places_in_flight,
    start_from_nothing,
)


async def assert_unmoved(world, by):
    renew = wire.Renew(fence=by, lease_s=60, **TIMED)
    assert not (await world.ask("agent", "renew", renew)).moved


# -- what a call expects -----------------------------------------------------------------------


@pytest.mark.parametrize("chains", [True, False])
async def test_a_tool_that_lost_its_session_is_noticed(tmp_path, monkeypatch, chains):
    """After the tool server restarts, a second call must not be applied to an empty session.

    This also holds without call chains, which a server in another language may not have.
    """
    if not chains:
        monkeypatch.setattr(CallSender, "_chain", lambda *_: "")
    go = asyncio.Event()

    async def loop(task, http):
        await http.post(ADD, json={"n": 1})
        await go.wait()
        await http.post(ADD, json={"n": 1})

    world, anew = GymHarness(tmp_path, loop), GymHarness(tmp_path)
    task = world.start()
    await until(lambda: world.counter.applied and not places_in_flight(world))
    world.agent._router.transports["tools"] = anew.inner["tools"]
    go.set()
    assert code(await task) == (409, wire.REVISION_MISMATCH)
    assert anew.counter.applied == []


async def test_after_a_time_out_the_next_call_expects_the_settled_revision(tmp_path):
    """The loop sees the timeout and continues. That call is settled before the next is sent."""

    async def loop(task, http):
        with contextlib.suppress(httpx.ReadTimeout):
            await http.post(ADD, json={"n": 1})
        return (await http.post(ADD, json={"n": 1})).json()["count"]

    world = GymHarness(tmp_path, loop)
    make_flaky(world, "tools", "/add", 1).error = httpx.ReadTimeout("too slow")
    assert (await world.run()).result == 2


async def test_concurrent_tool_calls_are_applied_one_at_a_time(tmp_path):
    """Each call expects the revision that the previous call produced."""

    async def loop(task, http):
        replies = await asyncio.gather(*(http.post(ADD, json={"n": 1}) for _ in range(3)))
        return sorted(reply.json()["count"] for reply in replies)

    assert (await GymHarness(tmp_path, loop).run()).result == [1, 2, 3]


def test_an_unexpected_exception_in_a_call_ends_its_run(tmp_path, caplog):
    """Otherwise the loop would wait forever and block every save."""

    async def main():
        world = GymHarness(tmp_path)
        make_flaky(world, "tools", "/add", 1).error = IndexError("deque index out of range")
        assert code(await asyncio.wait_for(world.start(), 20)) == (409, wire.UNCERTAIN)

    asyncio.run(main())
    assert "call of rollout p7_g2" in caplog.text


# -- replies under a hold ----------------------------------------------------------------------


async def test_a_tools_reply_waits_for_the_release(tmp_path):
    """A straggler that was left out must not change anything that is in the snapshot (H9)."""
    told = asyncio.Event()

    async def loop(task, http):
        await http.post(ADD, json={"n": 1})
        told.set()

    world, by = GymHarness(tmp_path, loop), fence(1)
    world.counter.open.clear()
    task = world.start()
    await until(lambda: "resource" in places_in_flight(world))
    await agent_close(world, by, timeout_s=0.0, straggler="start_over")
    assert (await world.ask("agent", "drain", drain(by))).quiet
    world.counter.open.set()
    await until(lambda: world.counter.applied)
    await settle()
    assert not told.is_set()
    await assert_unmoved(world, by)
    await world.release(by)
    assert (await task).status_code == 200


async def test_a_models_reply_waits_for_the_release(tmp_path):
    """With drain="none", a reply in flight between the servers may arrive at any time (H5)."""
    arrived, go = asyncio.Event(), asyncio.Event()

    class UnderWay(httpx.AsyncBaseTransport):
        async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
            response = await policy.handle_async_request(request)
            arrived.set()
            await go.wait()
            return response

    async def loop(task, http):
        return (await http.post(MODEL, json=ASK)).status_code

    world, by = GymHarness(tmp_path, loop), fence(1)
    policy = world.inner["policy"]

    world.agent._router.transports["policy"] = UnderWay()
    task = world.start()
    await arrived.wait()
    assert (await parked(world, by, drain="none")).quiet
    (line,) = (await commit_agent(world, by)).continuations
    assert line.last_committed_model_call_id is None
    go.set()
    await settle()
    await assert_unmoved(world, by)
    await world.release(by)
    assert (await task).json()["result"] == 200


# -- calls that nobody waits for any more ------------------------------------------------------


async def test_a_call_that_the_loop_cancels_is_settled_before_the_save(tmp_path):
    """The loop no longer waits for the call, but the save waits until its outcome is known (H5)."""

    async def loop(task, http):
        tool = asyncio.ensure_future(http.post(ADD, json={"n": 1}))
        await http.post(MODEL, json=ASK)
        tool.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await tool
        await http.post(MODEL, json=ASK)
        return (await http.post(ADD, json={"n": 1})).json()["count"]

    world, by = GymHarness(tmp_path, loop), fence(1)
    world.counter.open.clear()
    world.upstream.open.clear()
    task = world.start()
    await until(lambda: world.upstream.asked and "resource" in places_in_flight(world))
    await agent_close(world, by)
    world.upstream.open.set()
    await until(lambda: "gate" in places_in_flight(world))  # The loop's next model call is parked.
    waiting = await world.ask("agent", "drain", drain(by, timeout_s=0.0))
    assert not waiting.quiet
    world.counter.open.set()
    assert (await world.ask("agent", "drain", drain(by))).quiet
    saved = await commit_agent(world, by)
    assert saved.restarts == ()
    assert saved.continuations[0].resource_state_revisions == {"tools": 1}
    await world.release(by)
    assert (await task).json()["result"] == 2
    assert len(world.counter.applied) == 2


async def test_a_retired_run_cannot_make_further_calls(tmp_path):
    """Its loop may catch the cancellation and try another call."""
    ended = asyncio.Event()

    async def loop(task, http):
        try:
            await http.post(MODEL, json=ASK)
        except asyncio.CancelledError:
            with contextlib.suppress(httpx.TransportError):
                await http.post(ADD, json={"n": 1})
            ended.set()

    world = GymHarness(tmp_path, loop)
    world.upstream.open.clear()
    task = world.start()
    await until(lambda: world.upstream.asked)
    await world.ask("agent", wire.RETIRE, wire.Retire(incarnation=1, rollouts=("p7_g2",)))
    assert code(await task) == (409, wire.STALE_ATTEMPT)
    await ended.wait()
    assert world.counter.applied == []


# -- runs that overtake each other -------------------------------------------------------------


async def test_a_newer_run_begins_when_the_older_loop_has_ended(tmp_path):
    """A loop that is slow to end must not run at the same time as its successor (R3)."""
    go, steps = asyncio.Event(), []

    async def loop(task, http):
        steps.append("begin")
        try:
            await http.post(MODEL, json=ASK)
        except asyncio.CancelledError:
            await go.wait()
        steps.append("end")

    world = GymHarness(tmp_path, loop)
    world.upstream.open.clear()
    older = world.start()
    await until(lambda: world.upstream.asked)
    newer = world.start(attempt_index=1)
    assert code(await older) == (409, wire.STALE_ATTEMPT)
    await settle()
    assert steps == ["begin"]
    go.set()
    world.upstream.open.set()
    assert (await newer).status_code == 200
    assert steps == ["begin", "end"] * 2


async def test_runs_of_older_incarnations_are_stale_whatever_their_name(tmp_path):
    """This includes runs that this server has never seen and that call no other server (R4)."""

    async def loop(task, http):
        return "done"

    world = GymHarness(tmp_path, loop)
    await start_from_nothing(world, incarnation=2)
    assert code(await world.start("p9_g9", incarnation=1)) == (409, wire.STALE_ATTEMPT)
    assert (await world.run("p9_g9", incarnation=2)).result == "done"


async def test_a_loop_that_returned_before_a_restore_leaves_no_result(tmp_path):
    """Its result belongs to the history that the restore abandoned (R4)."""
    go = asyncio.Event()

    async def loop(task, http):
        await go.wait()
        return "of the history that was left"

    world = GymHarness(tmp_path, loop)
    task = world.start()
    await until(lambda: world.agent.live_runs())
    restoring = asyncio.create_task(start_from_nothing(world, incarnation=2))
    await until(lambda: world.agent.gate.closed)
    go.set()
    await restoring
    assert code(await task) == (409, wire.STALE_ATTEMPT)
    assert world.agent.live_runs() == 0


async def sent_to(root, server, answer):
    """Make one call, and return the requests that it sent and the run's reply."""
    sent = []

    def neighbour(request):
        sent.append(request)
        return answer()

    async def loop(task, http):
        await http.post(f"http://{server}/x", headers={"accept-encoding": "zstd, br"})

    world = GymHarness(root, loop)
    world.agent._router.transports[server] = httpx.MockTransport(neighbour)
    return sent, await world.run()


@pytest.mark.parametrize("server", ["policy", "tools"])
async def test_calls_always_request_the_identity_encoding(tmp_path, server):
    [sent], _ = await sent_to(tmp_path, server, lambda: httpx.Response(200))
    assert sent.headers["accept-encoding"] == "identity"


@pytest.mark.parametrize("server", ["policy", "tools"])
async def test_a_request_that_is_not_valid_http_fails_without_a_retry(tmp_path, server):
    def illegal():
        raise httpx.LocalProtocolError("Illegal header value b'Bearer hush '")

    sent, reply = await sent_to(tmp_path, server, illegal)
    assert len(sent) == 1
    assert reply.error.startswith("LocalProtocolError: Illegal header value")
    assert "hush" not in reply.error, "the journal keeps these words"
