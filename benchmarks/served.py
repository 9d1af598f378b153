"""The Gym servers of `benchmarks.processes`.

A fork server (quiesce.demo.forkserver) imports this module once. It then forks one process for each
server, which calls `main([name, job_file])`.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from attrs import frozen
from starlette.requests import Request
from starlette.responses import Response

from benchmarks.fleet import Model, Rows, Size, Tools, play
from quiesce._servers.agent.server import AgentServer
from quiesce._servers.policy.server import PolicyServer
from quiesce._servers.resource.server import ResourceServer
from quiesce._servers.serve import serve

HOST, TURN = "127.0.0.1", "/benchmark/turn"


@frozen
class Job:
    """The settings that all processes share. `ports` has each server's port, by name."""

    root: str
    token: str
    size: dict[str, Any]  # the fields of a `Size`
    ports: dict[str, int]

    def url(self, name: str) -> str:
        return f"http://{HOST}:{self.ports[name]}"


class WithModel:
    """A policy server with its model.

    A POST to `TURN` returns once each of the listed rollouts waits for the model. If `allow` is
    true, they take one more turn first.
    """

    def __init__(self, job: Job, size: Size) -> None:
        self._model = Model.of(size)
        self._server = PolicyServer(
            "policy", "http://model", Rows(), job.root, job.token, inner=self._model
        )

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope.get("path") != TURN:
            await self._server.app(scope, receive, send)
            return
        body = await Request(scope, receive).json()
        if body["allow"]:
            self._model.allow(body["rollouts"])
        for name in body["rollouts"]:
            await self._model.asked(name)
        await Response()(scope, receive, send)


def app_of(job: Job, name: str) -> Any:
    size = Size(**job.size)
    if name == "policy":
        return WithModel(job, size)
    if name == "tools":
        tools = Tools.of(size)
        return ResourceServer(name, tools.app, tools, root=job.root, token=job.token).app
    others = {server: job.url(server) for server in ("policy", "tools")}
    return AgentServer(name, play, others, job.root, job.token, run_token=job.token).app


def main(arguments: list[str]) -> None:
    name, path = arguments
    job = Job(**json.loads(Path(path).read_text(encoding="utf-8")))
    serve(app_of(job, name), HOST, job.ports[name])
