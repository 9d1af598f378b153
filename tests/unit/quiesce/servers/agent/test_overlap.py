"""Two runs of one rollout never execute at the same time."""

import asyncio
import contextlib
import threading

import httpx
import pytest

from quiesce.participants.gym.protocol import wire
from quiesce.replay.steps import step
from quiesce.servers.runs import server
from tests.gym_world import GymHarness, code
from tests.jobs.model import until
from tests.unit.quiesce.servers.agent.support import ASK, MODEL, start_from_nothing
from tests.waiting import settle


@pytest.fixture
def may_end():
    event = threading.Event()
    yield event
    event.set()


@pytest.mark.parametrize("cause", ["newer run", "restore", "time limit", "mismatch"])
async def test_a_thread_unwinds_without_retries_before_the_next_run(tmp_path, may_end, cause):
    events = []

    def agent():
        try:
            for _ in range(3):
                events.append("call")
                with contextlib.suppress(Exception), httpx.Client(timeout=None) as client:
                    return client.post(MODEL, json=ASK).status_code
        finally:
            events.append("cleanup")
            may_end.wait()
            events.append("end")

    async def loop(task, http):
        is_limited = cause == "time limit" and not events
        events.append("begin")
        thread = asyncio.create_task(asyncio.to_thread(agent))
        if is_limited:
            await step(until)(lambda: bool(world.upstream.asked))
        return await asyncio.wait_for(thread, 0 if is_limited else None)

    world = GymHarness(tmp_path, loop)
    world.upstream.open.clear()
    older = world.start()
    await until(lambda: world.upstream.asked)
    if cause == "restore":
        await start_from_nothing(world, 2)
    elif cause == "time limit":
        assert "TimeoutError" in (await older).json()["error"]
    elif cause == "mismatch":
        world.agent._runs()[0].diverge("as the test ordered")
    newer = world.start(attempt_index=1, incarnation=2)
    await until(lambda: "cleanup" in events)
    await settle()
    assert older.done() == (cause != "mismatch")  # That refusal may move the rollout elsewhere.
    may_end.set()
    world.upstream.open.set()
    assert (await newer).json()["result"] == 200
    assert events == ["begin", "call", "cleanup", "end"] * 2
    await older


@pytest.mark.parametrize("is_step", [False, True])
async def test_runs_fail_while_an_earlier_thread_hangs(tmp_path, monkeypatch, may_end, is_step):
    begun = []

    def hang():
        begun.append(True)
        return may_end.wait()

    async def loop(task, http):
        return await asyncio.to_thread(step(hang) if is_step else hang)

    world = GymHarness(tmp_path, loop)
    older = world.start()
    await until(lambda: begun)
    with monkeypatch.context() as patch:
        patch.setattr(server, "CLOSE_TIMEOUT_S", 0.05)
        for attempt_index in (1, 2):
            assert (await world.run(attempt_index=attempt_index)).error == server.STILL_RUNNING
    assert code(await older) == (409, wire.STALE_ATTEMPT)
    assert len(begun) == 1
    may_end.set()
    assert (await world.run(attempt_index=3)).result is True
