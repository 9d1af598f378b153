"""Gym servers around a model whose weights can be updated."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from quiesce import Config, FolderStore
from quiesce._testing.in_process import ByHost, InProcess
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.gym import Gym, GymCoordinator, GymServer
from tests.gym_world import TOKEN, GymHarness, play

CONFIG = Config(prepare_timeout_s=100, lease_s=30, renew_every_s=5, resume_timeout_s=30)
TOKENS, LONG_S = 10, 100


class Model:
    """A model server that generates one token per second unless it is paused.

    Each token id is the current version of the weights. A pause must use a mode that preserves
    generations, because vLLM and SGLang abort them otherwise. `statuses` maps a route to the
    status codes that its next calls return instead of doing their work.
    """

    def __init__(self) -> None:
        self.weights, self.generating, self.generations = 3, 0, 0
        self.running, self.statuses = asyncio.Event(), dict[str, list[int]]()
        self.running.set()
        self.heard: list[Request] = []

    async def app(self, scope: Any, receive: Any, send: Any) -> None:
        request = Request(scope, receive)
        if request.method == "GET" or "_cache" in request.url.path:
            await Response(status_code=404)(scope, receive, send)
            return
        body = await request.json()
        self.heard.append(request)
        path = request.url.path
        if self.statuses.get(path):
            answer = Response(status_code=self.statuses[path].pop(0))
        elif "Say OK." in str(body):  # A probe is short.
            await self.running.wait()
            answer = JSONResponse({"choices": [{"message": {"content": "OK"}}]})
        elif path == "/v1/chat/completions":
            answer = await self._generate()
        elif path.endswith(("/resume", "/continue_generation")):
            self.running.set()
            answer = Response()
        else:
            assert {**request.query_params, **body}["mode"] in ("keep", "retract", "in_place")
            self.running.clear()
            answer = Response()
        await answer(scope, receive, send)

    async def _generate(self) -> Response:
        self.generating, self.generations = self.generating + 1, self.generations + 1
        ids = []
        for _ in range(TOKENS):
            await asyncio.sleep(1)
            await self.running.wait()
            ids.append(self.weights)
        self.generating -= 1
        tokens = [{"token": f"token_id:{number}", "logprob": -0.5} for number in ids]
        choice = {"message": {"content": "said"}, "logprobs": {"content": tokens}}
        return JSONResponse({"choices": [choice]})


class WeightUpdateHarness(GymHarness):
    """The three servers, and an engine that holds them."""

    def __init__(self, root: Path, loop: Any = play, routes: Any = "vllm", **settings: Any) -> None:
        self.model = Model()
        super().__init__(root, loop, self.model, {"pause_routes": routes}, **settings)
        self.network = ByHost({kind: server.app for kind, server in self.servers.items()})
        listed = [GymServer(kind, at.name, f"http://{kind}") for kind, at in self.servers.items()]
        self.actor = GymCoordinator(listed, TOKEN, transport=self.network)
        self.engine = SnapshotEngine(CONFIG, FolderStore(root), [Gym([self.actor])])

    async def in_a_generation(self, turns: int = 2) -> asyncio.Task[httpx.Response]:
        run = self.start(task={"turns": turns, "say": "hello"})
        await asyncio.sleep(3.5)
        return run

    def labels(self) -> Iterator[tuple[int, set[int]]]:
        """Yield each call's recorded policy version and the versions that generated its tokens."""
        return ((row["policy_version"], set(row["token_ids"])) for row in self.sink.rows.values())

    def held(self) -> list[str]:
        return [kind for kind, server in self.servers.items() if server.gate.closed]

    def cut_off(self, *kinds: str) -> None:
        async def silent(*_: Any) -> None:
            await asyncio.Event().wait()

        self.network.apps |= dict.fromkeys(kinds, InProcess(silent))
