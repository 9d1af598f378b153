"""A tool calls the model, or another tool, while a save waits for the turn to end.

Tools are third-party code, so their requests carry no quiesce headers (H7).
"""

from __future__ import annotations

import asyncio
import json
import sys
import urllib.request
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import aiohttp
import httpx
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Saved
from quiesce.fsm.ports.participant import Attempt, Facts, Participant
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.participant import Gym
from quiesce.servers.agent.server import AgentServer
from quiesce.servers.policy.server import PolicyServer
from quiesce.servers.resource.server import ResourceServer
from quiesce.storage.folder.store import FolderStore
from tests.gym_support import run
from tests.gym_world import TOKEN, run_request
from tests.harness.model import MockModel
from tests.integration.http_support import Ports, served

CHAT = "/v1/chat/completions"
QUESTION = {"messages": [{"role": "user", "content": "is it right?"}]}


async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
    await http.post(f"http://policy{CHAT}", json=QUESTION)
    return (await http.post("http://tools/judge", json={})).json()


async def with_httpx(url: str) -> Any:
    async with httpx.AsyncClient(timeout=None) as http:
        return (await http.post(url, json=QUESTION)).json()


async def with_aiohttp(url: str) -> Any:
    async with aiohttp.ClientSession() as session, session.post(url, json=QUESTION) as reply:
        return await reply.json()


def _blocking(url: str) -> Any:
    headers = {"content-type": "application/json"}
    request = urllib.request.Request(url, json.dumps(QUESTION).encode(), headers)
    with urllib.request.urlopen(request) as reply:
        return json.load(reply)


async def in_a_thread(url: str) -> Any:
    return await asyncio.to_thread(_blocking, url)


async def in_a_program(url: str) -> Any:
    program = (
        "import sys, urllib.request as r; "
        "headers = {'content-type': 'application/json'}; "
        "print(r.urlopen(r.Request(sys.argv[1], sys.argv[2].encode(), headers)).read().decode())"
    )
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", program, url, json.dumps(QUESTION), stdout=asyncio.subprocess.PIPE
    )
    said, _ = await process.communicate()
    return json.loads(said)


class Asking:
    """A stateless tool that waits for a save to begin, and then calls `url` for its answer."""

    def __init__(self, url: str, ask: Callable[[str], Awaitable[Any]]) -> None:
        self._url, self._ask = url, ask
        self.called, self.go_on = asyncio.Event(), asyncio.Event()
        self.app = Starlette(routes=[Route("/judge", self.judge, methods=["POST"])])

    async def judge(self, _: Request) -> JSONResponse:
        self.called.set()
        await self.go_on.wait()
        return JSONResponse(await self._ask(self._url))


class Controller(Participant):
    """Unblocks the tool once all participants are paused."""

    name, calls = "controller", frozenset({"gym"})

    def __init__(self, tool: Asking) -> None:
        self._tool = tool

    async def drain(self, attempt: Attempt) -> None:
        self._tool.go_on.set()

    async def commit(self, attempt: Attempt) -> Facts:
        return {}


WAYS = {
    "httpx": ("policy", with_httpx),
    "aiohttp": ("policy", with_aiohttp),
    "a thread": ("policy", in_a_thread),
    "a program": ("policy", in_a_program),
    "another tool": ("notes", with_httpx),
}


@pytest.mark.parametrize("way", WAYS)
def test_a_tool_can_call_another_server_while_a_save_drains(tmp_path: Path, way: str) -> None:
    async def main() -> None:
        root, network = tmp_path / "root", httpx.AsyncHTTPTransport()
        upstream = MockModel()
        kinds = {"agent": "agent", "policy": "policy", "tools": "resource", "notes": "resource"}
        ports = Ports(dict.fromkeys([*kinds, "upstream"]))
        asked, ask = WAYS[way]
        tool = Asking(f"{ports.urls[asked]}{CHAT}", ask)
        called = {name: ports.urls[name] for name in ("policy", "tools")}
        policy = PolicyServer(
            "policy", ports.urls["upstream"], MemoryDataPlane(), root, TOKEN, inner=network
        )
        apps = {
            "upstream": upstream.app,
            "agent": AgentServer("agent", loop, called, root, TOKEN, inner=network).app,
            "policy": policy.app,
            "tools": ResourceServer("tools", tool.app, mode="replay", root=root, token=TOKEN).app,
            "notes": ResourceServer(
                "notes", upstream.app, mode="replay", root=root, token=TOKEN
            ).app,
        }
        servers = [GymServer(kind, name, ports.urls[name]) for name, kind in kinds.items()]  # type: ignore[arg-type]
        actor = GymCoordinator(servers, TOKEN)
        config = EngineConfig(prepare_timeout_s=20.0)
        engine = SnapshotEngine(config, FolderStore(root), [Gym([actor]), Controller(tool)])
        async with served(apps, ports):
            await engine.open()
            running = asyncio.create_task(actor.run_rollout("agent", run_request()))
            await tool.called.wait()
            outcome = await engine.save()
            assert isinstance(outcome, Saved), outcome
            reply = await running
            assert reply.result["choices"][0]["message"]["content"] == "reply to is it right?"
            assert reply.error is None
            await engine.close()
            await actor.close()
            await network.aclose()

    run(main)
