"""The three Gym servers in one process, wired through ASGI transports: no sockets."""

from __future__ import annotations

import asyncio
import json
from functools import cached_property
from pathlib import Path
from typing import Any

import httpx
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce.checks.in_process import ByHost
from quiesce.checks.loop_check.servers import InProcessServers
from quiesce.gym import GymCoordinator, GymServer
from quiesce.participants.gym.protocol import wire
from quiesce.servers.resource.server import ResourceServerCore, ResourceSettings
from tests.gym_protocol import (
    TIMED,
    TOKEN,
    Protocol,
    commit,
    control,
    drain,
    fence,
    folder_of,
    prepare,
    release,
    report,
    run_request,
    send,
    stage,
)
from tests.harness.model import MockModel
from tests.waiting import settle, until

__all__ = [
    "TIMED",
    "TOKEN",
    "commit",
    "control",
    "drain",
    "fence",
    "folder_of",
    "prepare",
    "release",
    "report",
    "run_request",
    "send",
    "settle",
    "stage",
    "until",
]

KINDS = ("policy", "agent", "resource")


class Counter:
    """A tool that keeps a count for each rollout. It is also the codec of its sessions."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self.applied: list[str] = []  # A log of every effect, which is not part of any session.
        self.open = asyncio.Event()
        self.open.set()
        self.app = Starlette(
            routes=[
                Route("/add", self.add, methods=["POST"]),
                Route("/look", self.look, methods=["POST"]),
                Route("/break", self.broken, methods=["POST"]),
            ]
        )

    async def add(self, request: Request) -> JSONResponse:
        rollout = request.headers.get(wire.ROLLOUT, "nobody")
        await self.open.wait()
        self.counts[rollout] = self.counts.get(rollout, 0) + (await request.json())["n"]
        self.applied.append(rollout)
        return JSONResponse({"count": self.counts[rollout]})

    async def look(self, request: Request) -> JSONResponse:
        return JSONResponse({"count": self.counts.get(request.headers[wire.ROLLOUT], 0)})

    async def broken(self, request: Request) -> JSONResponse:
        raise RuntimeError("half done")

    def export_session(self, rollout_id: str) -> Any:
        return {"count": self.counts.get(rollout_id, 0)}

    def import_session(self, rollout_id: str, state: Any) -> None:
        self.counts[rollout_id] = state["count"]

    def drop_session(self, rollout_id: str) -> None:
        self.counts.pop(rollout_id, None)


class AsyncCounter(Counter):
    """A counter whose codec waits before it acts, like the client of a service."""

    takes_s = 0.01

    async def export_session(self, rollout_id: str) -> Any:
        await asyncio.sleep(self.takes_s)
        return super().export_session(rollout_id)

    async def import_session(self, rollout_id: str, state: Any) -> None:
        await asyncio.sleep(self.takes_s)
        super().import_session(rollout_id, state)

    async def drop_session(self, rollout_id: str) -> None:
        await asyncio.sleep(self.takes_s)
        super().drop_session(rollout_id)


class Rows:
    """A capture sink in memory."""

    def __init__(self) -> None:
        self.rows: dict[str, Any] = {}
        self.open = asyncio.Event()
        self.open.set()

    async def put(self, key: str, row: Any) -> None:
        await self.open.wait()
        self.rows[key] = dict(row)


async def play(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
    """Call the model and then the tool `task["turns"]` times, and return the history."""
    history: list[Any] = []
    for turn in range(task["turns"]):
        message = {"role": "user", "content": f"{task['say']} {turn} {history[-1:]}"}
        reply = await http.post("http://policy/v1/chat/completions", json={"messages": [message]})
        reply.raise_for_status()
        said = reply.json()["choices"][0]["message"]["content"]
        tool = await http.post("http://tools/add", json={"n": turn + 1})
        history.append([said, tool.json()["count"]])
    return history


class GymHarness(InProcessServers, Protocol):
    """One policy, agent and resource server each, with control clients under those three names.

    `policy`, `agent` and `tools` are fields of each server's settings.
    """

    def __init__(
        self,
        root: Path,
        loop: Any = play,
        upstream: Any = None,
        policy: Any = None,
        agent: Any = None,
        **tools: Any,
    ) -> None:
        self.counter, self.sink = Counter(), Rows()
        self.upstream = upstream or MockModel()
        super().__init__(
            root,
            loop,
            self.upstream.app,
            self.sink,
            [lambda root, token: self._tools(root, token, **tools)],
            policy={"policy_version": 3, **(policy or {})},
            **(agent or {}),
        )
        (self.resource,) = self.environments
        self.resources = {"resource": self.resource}
        self.servers = {"policy": self.policy, "agent": self.agent, "resource": self.resource}
        self.clients = {name: control(server) for name, server in self.servers.items()}

    @cached_property
    def network(self) -> ByHost:
        return ByHost({kind: server.app for kind, server in self.servers.items()})

    @cached_property
    def actor(self) -> GymCoordinator:
        """A real coordinator, which reaches the servers through `network`."""
        listed = [GymServer(kind, at.name, f"http://{kind}") for kind, at in self.servers.items()]
        return GymCoordinator(listed, TOKEN, transport=self.network)

    def _tools(self, root: Path, token: str, **options: Any) -> ResourceServerCore:
        options = {"codec": self.counter, **options}
        return ResourceServerCore(
            ResourceSettings(name="tools", app=self.counter.app, root=root, token=token, **options)
        )


def lines(path: Path) -> list[Any]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def code(response: httpx.Response) -> tuple[int, str]:
    return response.status_code, response.json()["error"]["code"]
