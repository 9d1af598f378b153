"""Parks, saves and restores the rollouts of an agent server."""

from __future__ import annotations

import asyncio
from typing import Any

import httpx

from quiesce.participants.gym.protocol import wire
from tests.gym_world import TIMED, GymHarness, drain, fence, folder_of, prepare, until

MODEL, ADD = "http://policy/v1/chat/completions", "http://tools/add"
ASK = {"messages": [{"role": "user", "content": "hello"}]}
CONTINUE = {"attempt_index": 1, "incarnation": 2, "expect": "continuation", "expect_call": "call-1"}


async def start_from_nothing(world, incarnation):
    by, nothing = fence(1, incarnation), wire.Report(phase="")
    await world.stage(by, "", dict.fromkeys(world.servers, nothing))
    await world.release(by)


def agent_close(world: GymHarness, by: Any, **options: Any) -> Any:
    return world.ask("agent", "prepare", prepare(by, **options))


async def parked(world: GymHarness, by: Any, **options: Any) -> wire.Report:
    await agent_close(world, by, **options)
    return await world.ask("agent", "drain", drain(by))


async def commit_agent(world: GymHarness, by: Any) -> wire.Report:
    (world.root / folder_of(by)).mkdir()
    message = wire.Commit(fence=by, folder=folder_of(by), **TIMED)
    return await world.ask("agent", "commit", message)


def places_in_flight(world: GymHarness) -> set[str]:
    return {place for run in world.agent._runs() for place in run.in_flight.values()}


class Flaky(httpx.AsyncBaseTransport):
    """Delivers each request, but then breaks the connection for the first `times` to `path`."""

    def __init__(self, inner: httpx.AsyncBaseTransport, path: str, times: int) -> None:
        self.inner, self.path, self.times = inner, path, times
        self.error: Any = httpx.ReadError("connection reset")

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        response = await self.inner.handle_async_request(request)
        if request.url.path == self.path and self.times:
            self.times -= 1
            await response.aread()
            raise self.error
        return response


def make_flaky(world: GymHarness, server: str, path: str, times: int) -> Flaky:
    flaky = Flaky(world.inner[server], path, times)
    world.agent._router.transports[server] = flaky
    return flaky


async def saved_at_call_2(world: GymHarness, by: Any, **start: Any) -> Any:
    """Save after one finished turn, so that the second model call is sent after the restore."""
    world.upstream.open.clear()
    task = world.start(**start)
    await until(lambda: world.upstream.asked)
    saving = asyncio.create_task(world.save(by))
    await until(lambda: world.resource.gate.closed)
    world.upstream.open.set()
    return task, *(await saving)


async def restore_servers(
    world: GymHarness, snapshot: str, saved: Any, incarnation: int = 2
) -> None:
    by = fence(1, incarnation)
    await world.stage(by, snapshot, saved)
    await world.release(by)
