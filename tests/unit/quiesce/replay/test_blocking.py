"""A blocking call inside `async def` is recorded, and stops only other agents' code."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from quiesce.checks import virtual_time
from quiesce.participants.gym.protocol.weights import pause_id
from quiesce.replay import stalls
from quiesce.replay.context import BLOCKED
from quiesce.replay.steps import step
from tests.gym_protocol import reply_of
from tests.gym_world import GymHarness, fence, settle
from tests.jobs.model import until
from tests.unit.participants.gym.weight_updates import WeightUpdateHarness
from tests.unit.quiesce.replay.support import URL, chat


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


@pytest.fixture
async def watched(monkeypatch):
    monkeypatch.setattr(stalls, "CHECK_S", 0.03)
    monkeypatch.setattr(stalls, "DEADLOCK_CHECKS", 3)
    with stalls.watching(asyncio.get_running_loop()):
        yield


@pytest.mark.usefixtures("watched")
async def test_an_async_agent_may_poll_for_a_thread_that_makes_a_call(tmp_path):
    def work():
        replies = []
        threading.Thread(target=lambda: replies.append(chat("a"))).start()
        while not replies:
            time.sleep(0.05)
        return replies

    async def loop(task, http):
        return work()

    reply = await GymHarness(tmp_path, loop).run()
    assert (reply.result, reply.turns) == (["reply to a"], 1)


@pytest.mark.usefixtures("watched")
@pytest.mark.parametrize("kind", [threading.Lock, threading.Semaphore])
async def test_an_async_agent_may_wait_for_the_lock_of_another_ones_thread(tmp_path, kind):
    lock = kind()

    def work():
        with lock:
            return chat("a")

    async def loop(task, http):
        if world.upstream.asked:
            world.upstream.open.set()
            with lock:
                return "free"
        call = asyncio.ensure_future(asyncio.to_thread(work))
        while not call.done():  # These wake-ups are held back, and the reply must pass them.
            await asyncio.wait([call], timeout=0.001)
        return call.result()

    world = GymHarness(tmp_path, loop)
    world.upstream.open.clear()
    holder = world.start("p1_g0")
    await until(lambda: world.upstream.asked)
    assert (await world.run("p1_g1")).result == "free"
    assert reply_of(await holder).result == "reply to a"


@pytest.mark.usefixtures("watched")
async def test_a_step_fails_if_it_needs_a_lock_that_a_blocking_call_holds(tmp_path):
    lock = threading.Lock()
    has_begun = asyncio.Event()

    @step
    async def take_lock():
        has_begun.set()
        await until(lambda: world.upstream.asked)
        world.upstream.open.set()
        lock.acquire()

    async def loop(task, http):
        if not has_begun.is_set():
            return await take_lock()
        with lock:
            return chat("a")

    world = GymHarness(tmp_path, loop)
    world.upstream.open.clear()
    waiter = world.start("p1_g0")
    await has_begun.wait()
    assert (await world.run("p1_g1")).result == "reply to a"
    assert "asyncio.to_thread" in reply_of(await waiter).error


@pytest.mark.usefixtures("watched")
async def test_a_step_may_sleep_during_a_blocking_call(tmp_path):
    has_begun = asyncio.Event()

    @step
    async def rest():
        has_begun.set()
        await until(lambda: world.upstream.asked)
        world.upstream.open.set()
        time.sleep(0.5)  # noqa: ASYNC251

    async def loop(task, http):
        return chat("a") if has_begun.is_set() else await rest()

    world = GymHarness(tmp_path, loop)
    world.upstream.open.clear()
    sleeper = world.start("p1_g0")
    await has_begun.wait()
    assert (await world.run("p1_g1")).result == "reply to a"
    assert reply_of(await sleeper).error is None
