"""The demo's Gym servers, each of which runs in its own process.

    python -m quiesce.demo.servers SPEC NAME

SPEC is the file that a demo's processes share (quiesce.demo.spec), and NAME is a server in it.
"""

from __future__ import annotations

import importlib
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import httpx
from starlette.types import ASGIApp

from quiesce.demo.events import EventLog
from quiesce.demo.options import PROGRAMS
from quiesce.participants.data_plane.plane import CaptureSink
from quiesce.participants.gym.client.connections import Connections
from quiesce.participants.gym.servers.serve import serve

if TYPE_CHECKING:
    from quiesce.demo.spec import Spec

TOKEN = "QUIESCE_TOKEN"  # the variable that gives stock servers the token for the control routes


def agent(spec: Spec, name: str) -> ASGIApp:
    """Build the app of the named agent server, or of a program server for coding agents."""
    if spec.options.env == PROGRAMS:
        from quiesce.demo.programs import server

        return server.agent(spec, name)
    from quiesce.demo.loop import play
    from quiesce.participants.gym.servers.agent.server import AgentServer

    calls = {other: spec.url(other) for other, kind in spec.servers.items() if kind != "agent"}
    root, run_token = spec.places.snapshots, spec.run_token
    return AgentServer(name, play, calls, root, spec.token, run_token=run_token).app


def policy(spec: Spec, name: str) -> ASGIApp:
    """Wait until the trainer's data plane is up, then build the named policy server's app."""
    from quiesce.participants.gym.servers.policy.server import PolicyServer

    # The import takes seconds, so do it while Ray starts.
    if spec.options.data_plane == "transfer_queue":
        importlib.import_module("quiesce.transfer_queue")
    while not spec.places.sink.is_file():
        time.sleep(0.05)
    sink = sink_at(spec.places.sink.read_text(encoding="utf-8"), spec.token)
    inner = Counted(spec.places.calls) if spec.options.lose else None
    root = spec.places.snapshots
    return PolicyServer(name, spec.url("upstream"), sink, root, spec.token, inner=inner).app


class Counted(Connections):
    """A transport to the model that logs every request, including those that a kill interrupts."""

    def __init__(self, log: Path) -> None:
        super().__init__(retries=2)
        self._log = EventLog(log, shared=True)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Log the request and send it. An error response is logged so that it does not count."""
        self._log.write("asked", counts=1)
        response = await super().handle_async_request(request)
        if response.is_error:
            self._log.write("refused", counts=-1)
        return response


def resource(spec: Spec, name: str) -> ASGIApp:
    """Build the app of the named FrozenLake tool server."""
    from quiesce.demo.frozenlake import Lake
    from quiesce.demo.sabotage import double_effect
    from quiesce.participants.gym.servers.resource.server import ResourceServer

    lake = Lake(spec.places.effects)
    # Sabotage inside `ResourceServer`, whose record of answered requests would otherwise undo it.
    app = double_effect(lake.app) if spec.options.sabotage == "double_effect" else lake.app
    root, token = spec.places.snapshots, spec.token
    return ResourceServer(name, app, codec=lake, root=root, token=token, reads=["/verify"]).app


def sink_at(where: str, token: str) -> CaptureSink:
    """Return the capture sink at `memory:URL` or `tq:HOST:PORT`, or raise ValueError."""
    scheme, _, address = where.partition(":")
    if scheme == "memory" and address:
        from quiesce.gym import HttpSink

        return HttpSink(address, token)
    if scheme == "tq" and address:
        from quiesce.participants.transfer_queue.sink import TransferQueueSink

        return TransferQueueSink(address)
    raise ValueError(f"a sink must be memory:URL or tq:HOST:PORT, not {where!r}")


KINDS: dict[str, Callable[[Spec, str], ASGIApp]] = {
    "agent": agent,
    "policy": policy,
    "resource": resource,
}


def main(path: str, name: str) -> None:
    """Serve until SIGTERM. If the server cannot start, print one message to stderr and exit."""
    # Imported late, because NeMo Gym's servers import this module without FrozenLake's packages.
    from quiesce.demo.spec import Spec

    spec = Spec.load(Path(path))
    kind = spec.servers[name]
    try:
        app = KINDS[kind](spec, name)
    except (ValueError, OSError, ImportError) as error:
        print(f"{name}: the {kind} server can't start: {error}", file=sys.stderr)
        sys.exit(2)
    serve(app, "127.0.0.1", spec.ports[name])


if __name__ == "__main__":
    main(*sys.argv[1:])
