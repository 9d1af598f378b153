"""A loop that survives its cancellation must not reach a restored session."""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor

import aiohttp
import httpx
import pytest
from starlette.responses import Response

from quiesce.gym import AgentServer
from quiesce.servers.http.listening import serving
from tests.gym_world import TOKEN, run_request


async def with_aiohttp(url):
    async with aiohttp.ClientSession() as session:
        while True:  # Retry forever, as NeMo Gym does.
            with contextlib.suppress(Exception):
                return (await session.post(url)).close()
            await asyncio.sleep(0)


async def with_httpx(url):
    async with httpx.AsyncClient() as client:
        await client.post(url)


async def in_a_thread(url):
    await asyncio.to_thread(httpx.post, url)


async def in_an_executor(url):
    await asyncio.get_running_loop().run_in_executor(None, httpx.post, url)


async def in_a_pool(url):
    with ThreadPoolExecutor() as pool:
        await asyncio.wrap_future(pool.submit(httpx.post, url))


@pytest.mark.parametrize("post", [with_aiohttp, with_httpx, in_a_thread, in_an_executor, in_a_pool])
async def test_a_cancelled_run_reaches_no_server(tmp_path, post):
    calls, began, ended = [], asyncio.Event(), asyncio.Event()

    async def tools(scope, receive, send):
        calls.append(scope["path"])
        await Response()(scope, receive, send)

    async def loop(task, http):
        began.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Future()
        try:
            await post(f"{url}/increment")
        finally:
            ended.set()

    async with serving(tools, 0) as url:
        agent = AgentServer("agent", loop, {"policy": url}, tmp_path, TOKEN)
        running = asyncio.gather(agent.run(run_request()), return_exceptions=True)
        await began.wait()
        agent.activate(incarnation=2)
        await ended.wait()
        await running
    assert calls == []
