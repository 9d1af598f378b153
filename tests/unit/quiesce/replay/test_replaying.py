"""Rollouts that wait for each other are saved at any moment, and replayed."""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import os
import re
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

import anyio
import httpx
import pytest

from quiesce import elapsed
from quiesce.checks import virtual_time
from quiesce.checks.replay_check import containment
from quiesce.gym import step
from quiesce.replay.patches import waits
from tests.unit.quiesce.replay.concurrent_rollouts import (
    CHAT,
    ROLLOUTS,
    body,
    play,
    results,
)

TURNS = 3
LIMIT_S = 2.5  # longer than any call, and shorter than most waits


def text_of(reply):
    return reply.json()["choices"][0]["message"]["content"]


# -- ways to share two slots -----------------------------------------------------------------------


class Pool:
    def __init__(self):
        self.taken = asyncio.Queue(2)

    async def __aenter__(self):
        await self.taken.put(None)

    async def __aexit__(self, *_):
        self.taken.get_nowait()


class Polled(Pool):
    async def __aenter__(self):
        while self.taken.full():  # noqa: ASYNC110
            await asyncio.sleep(0.3)
        self.taken.put_nowait(None)


class SharedFuture(Pool):
    freed = None

    async def __aenter__(self):
        while self.taken.full():
            self.freed = self.freed or asyncio.Future()
            await asyncio.shield(self.freed)
        self.taken.put_nowait(None)

    async def __aexit__(self, *_):
        self.taken.get_nowait()
        if self.freed:
            self.freed.set_result(None)
            self.freed = None


SLOTS = {
    "semaphore": lambda: asyncio.Semaphore(2),
    "lock": asyncio.Lock,
    "anyio": lambda: anyio.CapacityLimiter(2),
    "queue": Pool,
    "polling": Polled,
    "future": SharedFuture,
}


# -- ways to use them ------------------------------------------------------------------------------


async def ask(slots, http, text):
    async with slots, asyncio.timeout(LIMIT_S):
        began_s = elapsed()
        reply = await http.post(CHAT, json=body(text))
        assert elapsed() - began_s < LIMIT_S
    return text_of(reply)


async def per_call(slots, http, text):
    for _ in range(TURNS):
        text = await ask(slots, http, text)
        await asyncio.sleep(0.5)
    return text


async def per_episode(slots, http, text):
    async with slots:
        return await per_call(contextlib.nullcontext(), http, text)


async def subagents(slots, http, text):
    return await asyncio.gather(*[per_call(slots, http, f"{text} {n}") for n in range(3)])


async def after_a_timeout(slots, http, text):
    with contextlib.suppress(TimeoutError):
        async with slots, asyncio.timeout(0.2):
            return text_of(await http.post(CHAT, json=body("too slow")))
    return await per_call(slots, http, text)


async def with_a_tool(slots, http, text):
    for _ in range(TURNS):
        text = await ask(slots, http, text)
        async with slots:
            text += (await http.post("http://tools/add", json={"n": 1})).text
    return text


@pytest.mark.sampled(10)
@pytest.mark.parametrize("way", SLOTS)
@pytest.mark.parametrize("agent", [per_call, per_episode, subagents, after_a_timeout, with_a_tool])
def test_rollouts_that_share_slots_continue_after_each_crash(tmp_path, way, agent):
    def new_loop():
        slots = SLOTS[way]()
        return lambda task, http: agent(slots, http, task["name"])

    async def main():
        expected, calls = await play(tmp_path / "calm", new_loop, [])
        third = calls.total() // 3
        for crashes in ([third, 1, third], [2 * third + 1]):
            responses, asked = await play(tmp_path / str(crashes), new_loop, crashes)
            assert results(responses) == results(expected)
            del asked["too slow"], calls["too slow"]
            assert asked == calls

    # A stuck replay polls forever, and a task may swallow the error of pytest's timeout.
    virtual_time.run(asyncio.wait_for(main(), 3600))


def test_subagents_that_make_equal_tool_calls_get_their_own_replies(tmp_path):
    def new_loop():
        slots = asyncio.Semaphore(2)

        async def subagent(http, text):
            for _ in range(TURNS):
                text = await ask(slots, http, text)
                text += (await http.post("http://tools/add", json={"n": 1})).text
            return text

        return lambda task, http: asyncio.gather(
            *[subagent(http, f"{task['name']} {n}") for n in range(3)]
        )

    responses, asked = virtual_time.run(play(tmp_path / "job", new_loop, [22]))
    for texts, _ in results(responses):
        assert sorted(re.findall(r":(\d)", "".join(texts))) == list("123456789")
    assert asked.total() == 3 * TURNS * len(ROLLOUTS)


class RateLimiter:
    """Like aiolimiter, it has one timer for all waiters, which any of their runs may own."""

    def __init__(self):
        self.waiters = []
        self.next_s = 0

    async def __aenter__(self):
        self.waiters.append(waiter := asyncio.Future())
        if len(self.waiters) == 1:
            self.wake()
        await waiter

    async def __aexit__(self, *_):
        pass

    def wake(self):
        loop = asyncio.get_running_loop()
        if loop.time() >= self.next_s:
            self.next_s = loop.time() + 12
            if not (waiter := self.waiters.pop(0)).done():
                waiter.set_result(None)
        if self.waiters:
            loop.call_at(self.next_s + 0.001, self.wake)


@pytest.mark.parametrize("agent", [per_call, subagents])
def test_rollouts_that_share_a_rate_limiter_continue(tmp_path, agent):
    def new_loop():
        limiter = RateLimiter()
        return lambda task, http: agent(limiter, http, task["name"])

    expected, calls = virtual_time.run(play(tmp_path / "calm", new_loop, []))
    crashes = [calls.total() // 2]
    responses, asked = virtual_time.run(play(tmp_path / "job", new_loop, crashes))
    assert (results(responses), asked) == (results(expected), calls)


def test_rollouts_that_meet_at_a_barrier_continue(tmp_path):
    def new_loop():
        barrier = asyncio.Barrier(len(ROLLOUTS))

        async def loop(task, http):
            text = task["name"]
            for _ in range(TURNS):
                text = await ask(contextlib.nullcontext(), http, text)
                await barrier.wait()
            return text

        return loop

    responses, asked = virtual_time.run(play(tmp_path / "job", new_loop, [6, 3]))
    assert results(responses) == [("reply to " * TURNS + name, TURNS) for name in ROLLOUTS]
    assert set(asked.values()) == {1}


def test_a_changed_request_gets_a_new_reply(tmp_path):
    prefixes = iter("ab")

    def new_loop():
        slots, prefix = asyncio.Lock(), next(prefixes)
        return lambda task, http: per_call(slots, http, prefix + task["name"])

    responses, asked = virtual_time.run(play(tmp_path / "job", new_loop, [6]))
    assert results(responses) == [(f"{'reply to ' * TURNS}b{name}", TURNS) for name in ROLLOUTS]
    assert asked.total() == 6 + TURNS * len(ROLLOUTS)


class Acquired:
    def __init__(self):
        self.lock = threading.Lock()

    def __enter__(self):
        self.lock.acquire()

    def __exit__(self, *_):
        self.lock.release()


class PolledByThreads(Acquired):
    def __enter__(self):
        while not self.lock.acquire(blocking=False):
            time.sleep(0.005)


LOCKS = {"lock": threading.Lock, "acquire": Acquired, "polling": PolledByThreads}


@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize("way", ["semaphore", "pool", *LOCKS])
async def test_threads_that_share_slots_continue_after_a_crash(tmp_path, monkeypatch, way, threads):
    if threads == 2:  # An earlier alarm or replay check leaves these patches in the process.
        monkeypatch.setattr(time, "sleep", containment._shortened_sleep(waits._sleep(time.sleep)))

    def new_loop():
        slots = LOCKS[way]() if way in LOCKS else threading.Semaphore(2)
        pool = ThreadPoolExecutor(2)

        def chat(text):
            with slots:
                return text_of(httpx.post(CHAT, json=body(text), timeout=None, verify=False))

        def turns(text):
            for _ in range(TURNS):
                text = pool.submit(chat, text).result() if way == "pool" else chat(text)
            return text

        async def loop(task, http):
            work = [asyncio.to_thread(turns, f"{task['name']} {n}") for n in range(threads)]
            return await asyncio.gather(*work)

        return loop

    responses, _ = await play(tmp_path / "job", new_loop, [7 * threads], unit_s=0.005)
    assert results(responses) == [
        ([f"{'reply to ' * TURNS}{name} {n}" for n in range(threads)], TURNS * threads)
        for name in ROLLOUTS
    ]


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_a_step_that_was_running_at_the_save_runs_after_the_restore(tmp_path, is_abandoned):
    ended = []

    @step
    async def slow(name):
        await asyncio.sleep(60)
        ended.append(name)

    async def loop(task, http):
        work = asyncio.ensure_future(slow(task["name"]))
        await asyncio.sleep(0.1)
        if is_abandoned:
            work.cancel()
        await http.post(CHAT, json=body(task["name"]))
        await asyncio.sleep(100)

    responses, asked = virtual_time.run(play(tmp_path / "job", lambda: loop, [len(ROLLOUTS)]))
    assert results(responses) == [(None, 1)] * len(ROLLOUTS)
    assert sorted(ended) == sorted(asked.elements()) == ROLLOUTS


async def test_work_in_a_process_pool_is_repeated(tmp_path):
    work = os.getcwd
    lives = iter([asyncio.Event().wait, anyio.lowlevel.checkpoint])

    def new_loop():
        end = next(lives)

        async def loop(task, http):
            secret = await asyncio.get_running_loop().run_in_executor(pool, work)
            await http.post(CHAT, json=body(task["name"]))
            await end()
            return str(secret)

        return loop

    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        responses, _ = await play(tmp_path / "job", new_loop, [len(ROLLOUTS)], unit_s=0.005)
    assert results(responses) == [(work(), 1)] * len(ROLLOUTS)
