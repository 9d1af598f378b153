"""The Gym servers of `benchmarks.processes`. A fork server (quiesce.demo.forkserver) imports this
once and forks a process off for each: `main([name, job])`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from attrs import frozen
from starlette.requests import Request
from starlette.responses import Response

from benchmarks.copies import Template, park
from benchmarks.fleet import Model, Rows, Size, Tools, loop
from quiesce.participants.data_plane.plane import CaptureSink
from quiesce.participants.gym.servers.agent.server import AgentServer
from quiesce.participants.gym.servers.policy.server import PolicyServer
from quiesce.participants.gym.servers.resource.server import ResourceServer
from quiesce.participants.gym.servers.serve import serve

HOST, TURN, PARK = "127.0.0.1", "/benchmark/turn", "/benchmark/park"


@frozen
class Job:
    """What all processes know. ports: by server; `agent5` belongs to the shard of `policy1` and
    `tools1` where there are 4 of them. queue: address of the Ray that has a TransferQueue."""

    root: str
    token: str
    size: dict[str, Any]  # of `Size`
    shards: int
    ports: dict[str, int]
    queue: str | None = None

    def url(self, name: str) -> str:
        return f"http://{HOST}:{self.ports[name]}"


class Measured:
    """A server, and two doors for who measures it. POST `PARK` replaces all rollouts that it has by
    copies of one, parked as `benchmarks.parked` makes them. POST `TURN`, where the model is behind
    it, lets rollouts take one more turn (`allow`), and is answered when each of them waits for the
    model again."""

    def __init__(self, server: Any, model: Model | None = None) -> None:
        self._server, self._model = server, model

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        path = scope.get("path")
        if path not in (PARK, TURN):
            await self._server.app(scope, receive, send)
            return
        asked = await Request(scope, receive).json()
        if path == PARK:
            park(self._server, Template(asked["rollout"], asked["lines"]), asked["names"])
        elif self._model is not None:
            if asked["allow"]:
                self._model.allow(asked["rollouts"])
            for name in asked["rollouts"]:
                await self._model.asked(name)
        await Response()(scope, receive, send)


def app_of(job: Job, name: str) -> Any:
    size, kind = Size(**job.size), name.rstrip("0123456789")
    if kind == "agent":
        shard = int(name.removeprefix(kind)) % job.shards
        called = f"policy{shard}", f"tools{shard}"
        others = {server: job.url(server) for server in called}
        agent = AgentServer(
            name, loop(*called), others, job.root, job.token,
            run_token=job.token, policy=called[0],
        )  # fmt: skip
        return Measured(agent)
    if kind == "policy":
        model = Model.of(size)
        server = PolicyServer(name, "http://model", _sink(job), job.root, job.token, inner=model)
        return Measured(server, model)
    tools = Tools.of(size)
    resource = ResourceServer(name, tools.app, tools, root=job.root, token=job.token)
    return Measured(resource)


def _sink(job: Job) -> CaptureSink:
    if job.queue is None:
        return Rows()
    from quiesce.transfer_queue import TransferQueueSink

    return TransferQueueSink(job.queue)


def main(arguments: list[str]) -> None:
    name, path = arguments
    job = Job(**json.loads(Path(path).read_text(encoding="utf-8")))
    serve(app_of(job, name), HOST, job.ports[name])
