"""The job's Gym servers, each of which runs in its own process.

    python -m tests.assembled.servers SPEC NAME

SPEC is the file that a job's processes share (tests.assembled.spec), and NAME is a server in it.
"""

from __future__ import annotations

import importlib
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from starlette.types import ASGIApp

from quiesce.participants.data_plane.plane import CaptureSink
from quiesce.servers.serve import serve

if TYPE_CHECKING:
    from tests.assembled.spec import Spec

TOKEN = "QUIESCE_TOKEN"  # the variable that gives stock servers the token for the control routes


def agent(spec: Spec, name: str) -> ASGIApp:
    """Build the app of the named agent server."""
    from quiesce.demo.lake import play
    from quiesce.servers.agent.server import AgentServer

    calls = {other: spec.url(other) for other, kind in spec.servers.items() if kind != "agent"}
    root, run_token = spec.places.snapshots, spec.run_token
    return AgentServer(name, play, calls, root, spec.token, run_token=run_token).app


def policy(spec: Spec, name: str) -> ASGIApp:
    """Wait until the trainer's data plane is up, then build the named policy server's app."""
    from quiesce.servers.policy.server import PolicyServer

    # The import takes seconds, so do it while Ray starts.
    if spec.options.data_plane == "transfer_queue":
        importlib.import_module("quiesce.transfer_queue")
    while not spec.places.sink.is_file():
        time.sleep(0.05)
    sink = sink_at(spec.places.sink.read_text(encoding="utf-8"), spec.token)
    root = spec.places.snapshots
    return PolicyServer(name, spec.url("upstream"), sink, root, spec.token).app


def resource(spec: Spec, name: str) -> ASGIApp:
    """Build the app of the named FrozenLake tool server."""
    from quiesce.servers.resource.server import ResourceServer
    from tests.assembled.frozenlake import LoggingLake

    lake = LoggingLake(spec.places.effects)
    root, token = spec.places.snapshots, spec.token
    return ResourceServer(name, lake.app, codec=lake, root=root, token=token, reads=["/verify"]).app


def sink_at(where: str, token: str) -> CaptureSink:
    """Return a writer of token rows to `memory:URL` or `tq:HOST:PORT`, or raise ValueError."""
    scheme, _, address = where.partition(":")
    if scheme == "memory" and address:
        from quiesce.gym import HttpSink

        return HttpSink(address, token)
    if scheme == "tq" and address:
        from quiesce.participants.transfer_queue.cluster import TransferQueueSink

        return TransferQueueSink(address)
    raise ValueError(f"a sink must be memory:URL or tq:HOST:PORT, not {where!r}")


KINDS: dict[str, Callable[[Spec, str], ASGIApp]] = {
    "agent": agent,
    "policy": policy,
    "resource": resource,
}


def main(path: str, name: str) -> None:
    """Serve until SIGTERM."""
    # Imported late, because NeMo Gym's servers import this module without FrozenLake's packages.
    from tests.assembled.spec import Spec

    spec = Spec.load(Path(path))
    serve(KINDS[spec.servers[name]](spec, name), "127.0.0.1", spec.ports[name])


if __name__ == "__main__":
    main(*sys.argv[1:])
