"""A blocking call inside `async def` is recorded, and stops only other agents' code (H28)."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from quiesce.participants.gym.protocol.weights import pause_id
from quiesce.participants.replay.context import BLOCKED
from quiesce.participants.testing import virtual_time
from tests.gym_protocol import reply_of
from tests.gym_world import GymHarness, fence, settle, until
from tests.unit.participants.gym.test_weights import WeightUpdateHarness

URL = "http://policy/v1/chat/completions"


def chat(text):
    with httpx.Client(transport=httpx.BaseTransport(), timeout=None) as client:
        reply = client.post(URL, json={"messages": [{"role": "user", "content": text}]})
    return reply.json()["choices"][0]["message"]["content"]


async def test_rollouts_that_hold_a_lock_across_their_calls_get_through_a_save(tmp_path):
    lock = threading.Lock()

    async def loop(task, http):
        assert lock.acquire(blocking=False)
        replies = [chat("a"), chat("b")]
        lock.release()
        return replies

    world = GymHarness(tmp_path, loop)
    world.upstream.open.clear()
    running = [world.start(f"p1_g{number}") for number in range(3)]
    await until(lambda: world.upstream.asked)
    await world.prepare(fence(1))
    world.upstream.open.set()
    await world.drain(fence(1))
    _, saved = await world.publish(fence(1))
    await world.release(fence(1))
    replies = [reply_of(await each) for each in running]
    assert [(each.result, each.turns) for each in replies] == [
        (["reply to a", "reply to b"], 2)
    ] * 3
    assert saved["agent"].continuations
    assert not saved["agent"].restarts


def generate():
    """Call the model of a `WeightUpdateHarness`, which takes 10 seconds."""
    with httpx.Client(transport=httpx.BaseTransport(), timeout=None) as client:
        client.post(URL, json={"messages": [], "takes_s": 10}).raise_for_status()


def test_an_evaluation_proceeds_while_a_pause_holds_a_blocking_call(tmp_path):
    async def loop(task, http):
        generate()
        generate()

    async def main():
        job = WeightUpdateHarness(tmp_path, loop)
        running = job.start(task={})
        await asyncio.sleep(3)
        async with job.engine.paused("weights"):
            pause = pause_id(job.agent.gate.fence)
            evaluation = await job.start("p8_g0", task={}, during_pause=pause)
            assert not running.done()
        return reply_of(evaluation).turns, reply_of(await running).turns

    assert virtual_time.run(main()) == (2, 2)


async def test_a_newer_run_ends_a_blocking_call(tmp_path):
    async def loop(task, http):
        return "new" if world.upstream.asked else chat("a")

    world = GymHarness(tmp_path, loop)
    world.upstream.open.clear()
    running = world.start()
    await until(lambda: world.upstream.asked)
    assert (await world.run(attempt_index=1)).result == "new"
    assert (await running).is_error
    assert not BLOCKED
    world.upstream.open.set()
    await settle()


def test_a_rollout_is_charged_for_its_own_blocking_calls_only(tmp_path):
    async def loop(task, http):
        async with asyncio.timeout(15):
            await asyncio.sleep(1)
            generate()
            await asyncio.sleep(1)

    async def main():
        job = WeightUpdateHarness(tmp_path, loop)
        return await asyncio.gather(*(job.start(f"p1_g{number}", task={}) for number in range(3)))

    assert [reply_of(reply).error for reply in virtual_time.run(main())] == [None] * 3


@pytest.mark.parametrize("joins", [False, True])
async def test_an_async_agent_may_wait_for_threads_that_make_calls(tmp_path, joins):
    async def loop(task, http):
        with ThreadPoolExecutor(2) as pool:
            replies = pool.map(chat, "ab")
            pool.shutdown(wait=joins)
            return list(replies)

    reply = await GymHarness(tmp_path, loop).run()
    assert (reply.result, reply.turns) == (["reply to a", "reply to b"], 2)
