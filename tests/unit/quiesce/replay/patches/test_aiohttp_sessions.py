"""Requests from a loop's own aiohttp sessions go through the run's transport."""

from __future__ import annotations

import asyncio
from typing import Any

import aiohttp
import httpx
import pytest

from quiesce.testing import check_loop
from tests.gym_world import GymHarness

MODEL, ADD = "http://policy/v1/chat/completions", "http://tools/add"


def result_of(tmp_path: Any, loop: Any) -> Any:
    async def main() -> Any:
        world = GymHarness(tmp_path, loop)
        reply = await world.run()
        assert reply.error is None, reply.error
        return world, reply

    return asyncio.run(main())


def test_replies_behave_as_normal_aiohttp_responses(tmp_path: Any) -> None:
    async def loop(task: Any, http: httpx.AsyncClient) -> Any:
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            message = {"role": "user", "content": "x" * 1_000_000}
            async with session.post(MODEL, json={"messages": [message]}) as reply:
                said = (await reply.json())["choices"][0]["message"]["content"]
            added = await session.post(ADD, json={"n": 2}, cookies={"a": "b"})
            return [len(said), reply.status, await added.json(), added.content_type]

    world, reply = result_of(tmp_path, loop)
    assert reply.result == [1_000_009, 200, {"count": 2}, "application/json"]
    assert (reply.turns, world.counter.applied) == (1, ["p7_g2"])


def test_an_error_status_and_an_unknown_host_raise_aiohttps_exceptions(tmp_path: Any) -> None:
    async def loop(task: Any, http: httpx.AsyncClient) -> Any:
        told = []
        async with aiohttp.ClientSession() as session:
            reply = await session.post("http://tools/break", json={})
            told.append(reply.status)
            try:
                reply.raise_for_status()
            except aiohttp.ClientResponseError as error:
                told.append(error.status)
            try:
                await session.get("http://nowhere.invalid/")
            except aiohttp.ClientConnectionError:
                told.append("no such server")
        return told

    _, reply = result_of(tmp_path, loop)
    assert reply.result == [500, 500, "no such server"]


def test_a_request_without_a_body_reaches_the_server(tmp_path: Any) -> None:
    async def loop(task: Any, http: httpx.AsyncClient) -> Any:
        async with aiohttp.ClientSession() as session:
            return (await session.get(ADD)).status

    _, reply = result_of(tmp_path, loop)
    assert reply.result == httpx.codes.METHOD_NOT_ALLOWED


async def test_outside_a_run_aiohttp_makes_real_connections(tmp_path: Any) -> None:
    GymHarness(tmp_path)
    async with aiohttp.ClientSession() as session:
        with pytest.raises(aiohttp.ClientConnectorError, match=r"127\.0\.0\.1:9"):
            await session.get("http://127.0.0.1:9/")


async def chat(task: Any, http: httpx.AsyncClient) -> list[str]:
    said: list[str] = []
    timeout = aiohttp.ClientTimeout(total=30)
    async with aiohttp.ClientSession(timeout=timeout) as session:
        while len(said) < 3:
            async with session.post(MODEL, json={"messages": said}) as reply:
                said.append((await reply.json())["choices"][0]["message"]["content"])
    return said


def test_a_loop_on_aiohttp_is_saved_at_any_turn() -> None:
    report = check_loop(chat, model=["one", "two", "three"])
    assert len(report.cuts) == 3
