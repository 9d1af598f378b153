"""Blocking code that waits for the model in a thread blocks only that thread (H4)."""

from __future__ import annotations

import asyncio
from typing import Any

import httpx

from tests.gym_world import GymHarness, drain, fence, folder_of, prepare
from tests.gym_world import commit as commit_message

MORE_THAN_A_DEFAULT_POOL_HAS = 40


async def test_a_snapshot_is_written_while_many_threads_wait(tmp_path):
    async def ask_from_threads(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        loop = asyncio.get_running_loop()

        def ask(number: int) -> int:
            body = {"messages": [{"role": "user", "content": str(number)}]}
            call = http.post("http://policy/v1/chat/completions", json=body)
            return asyncio.run_coroutine_threadsafe(call, loop).result().status_code

        every = range(MORE_THAN_A_DEFAULT_POOL_HAS)
        return await asyncio.gather(*[asyncio.to_thread(ask, number) for number in every])

    world = GymHarness(tmp_path, loop=ask_from_threads)
    world.upstream.open.clear()
    running = world.start()
    async with asyncio.timeout(60):
        while len(world.upstream.asked) < MORE_THAN_A_DEFAULT_POOL_HAS:  # noqa: ASYNC110
            await asyncio.sleep(0.001)  # Threads need real time to make progress.
        await world.ask("agent", "prepare", prepare(fence(1), drain="none"))
        assert (await world.ask("agent", "drain", drain(fence(1)))).quiet
        (world.root / folder_of(fence(1))).mkdir()
        saved = await world.ask("agent", "commit", commit_message(fence(1)))
        assert [line.rollout_id for line in saved.continuations] == ["p7_g2"]
        world.upstream.open.set()
        await world.release(fence(1))
        assert (await running).json()["result"] == [200] * MORE_THAN_A_DEFAULT_POOL_HAS


async def test_a_blocking_client_in_an_executor_sends_its_calls_through_the_run(tmp_path):
    """An executor's thread has no context of its own, unlike that of `asyncio.to_thread`."""

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        def add() -> int:
            with httpx.Client() as own:
                return own.post("http://tools/add", json={"n": 2}).json()["count"]

        return await asyncio.get_running_loop().run_in_executor(None, add)

    world = GymHarness(tmp_path, loop)
    reply = await world.run()
    assert (reply.error, reply.result) == (None, 2)
    assert world.counter.applied == ["p7_g2"]
