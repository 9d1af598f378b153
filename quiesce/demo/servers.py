"""The demo's agent loop and its Gym servers, each of which runs in its own process.

    python -m quiesce.demo.servers SPEC NAME

SPEC is the file that a demo's processes share (quiesce.demo.spec), and NAME is a server in it.
"""

from __future__ import annotations

import importlib
import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import httpx
from starlette.types import ASGIApp

from quiesce.demo.events import EventLog
from quiesce.demo.options import PROGRAMS
from quiesce.participants.data_plane.plane import CaptureSink
from quiesce.participants.gym.client.connections import ConnectionPool
from quiesce.servers.serve import serve

if TYPE_CHECKING:
    from quiesce.demo.spec import Spec

TOKEN = "QUIESCE_TOKEN"  # the variable that gives stock servers the token for the control routes
MOVES = ("left", "down", "right", "up")
CHOICE = "left, down, right or up"
FALLBACK = "down"  # replaces an illegal move, so a weak model costs a turn and not the rollout
REMEMBERED = 3  # recent moves in the prompt, which must be short for a small model to be fast
SYSTEM = (
    "You walk over a frozen lake from S to G. A is you, F is ice, H is a hole. "
    "Ice is slippery. Answer with one move as JSON."
)
SCHEMA = {
    "type": "object",
    "properties": {"action": {"enum": list(MOVES)}},
    "required": ["action"],
    "additionalProperties": False,
}


def agent(spec: Spec, name: str) -> ASGIApp:
    """Build the app of the named agent server, or of a program server for coding agents."""
    if spec.options.env == PROGRAMS:
        from quiesce.demo.programs import server

        return server.agent(spec, name)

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
    inner = LoggingTransport(spec.places.calls) if spec.options.lose else None
    root = spec.places.snapshots
    return PolicyServer(name, spec.url("upstream"), sink, root, spec.token, inner=inner).app


class LoggingTransport(ConnectionPool):
    """A transport to the model that logs every request, including those that a kill interrupts."""

    def __init__(self, log: Path) -> None:
        super().__init__(retries=2)
        self._log = EventLog(log, shared=True)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Log the request as +1 model call and send it. Log -1 if the response is an error."""
        self._log.write("asked", counts=1)
        response = await super().handle_async_request(request)
        if response.is_error:
            self._log.write("refused", counts=-1)
        return response


def resource(spec: Spec, name: str) -> ASGIApp:
    """Build the app of the named FrozenLake tool server."""
    from quiesce.demo.frozenlake import Lake
    from quiesce.demo.sabotage import double_effect
    from quiesce.servers.resource.server import ResourceServer

    lake = Lake(spec.places.effects)
    # Sabotage inside `ResourceServer`, whose record of answered requests would otherwise undo it.
    app = double_effect(lake.app) if spec.options.sabotage == "double_effect" else lake.app
    root, token = spec.places.snapshots, spec.token
    return ResourceServer(name, app, codec=lake, root=root, token=token, reads=["/verify"]).app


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


# -- the agent, an ordinary loop that knows nothing about snapshots --------------------------------
# It requests a move from the model, makes it, and repeats until the environment reports that it is
# done. It is deterministic given the responses, which is all that a replay needs.


async def play(task: dict[str, Any], http: httpx.AsyncClient) -> dict[str, Any]:
    """Play one rollout. Raises httpx.HTTPStatusError if the model or the tool returns an error.

    `task` holds the lake's `seed`, optionally its `turns`, and the rollout's `generation`, which is
    its index in its group.
    """
    lake: dict[str, Any] = {key: task[key] for key in ("seed", "turns") if key in task}
    observation = await _post(http, "http://tools/seed", lake)
    history: list[list[Any]] = []  # [action, reward] of each turn
    while not observation["done"]:
        moves = [action for action, _ in history]
        action = await _request_move(http, observation["board"], moves, task.get("generation", 0))
        observation = await _post(http, "http://tools/step", {"action": action})
        history.append([action, observation["reward"]])
    end = await _post(http, "http://tools/verify", {})
    return {
        "reward": end["reward"],
        "turns": len(history),
        "token": end["token"],
        "history": history,
    }


async def _request_move(http: httpx.AsyncClient, board: str, moves: list[str], sample: int) -> str:
    """Request the next move from the model.

    `sample` goes into the sampling seed, so that rollouts of the same task play differently.
    """
    moved = ", ".join(moves[-REMEMBERED:]) or "not yet"
    body = {
        "messages": [
            {"role": "system", "content": SYSTEM},
            {"role": "user", "content": f"You moved {moved}.\n{board}\nChoose {CHOICE}."},
        ],
        "response_format": {
            "type": "json_schema",
            "json_schema": {"name": "move", "schema": SCHEMA, "strict": True},
        },
        "max_tokens": 32,
        "temperature": 1.5,  # At 1, a small model repeats its last move forever.
        "seed": 1000 * sample + len(moves),
        "logprobs": True,
    }
    response = await _post(http, "http://policy/v1/chat/completions", body)
    return _parse_move(response["choices"][0]["message"]["content"])


def _parse_move(content: str) -> str:
    """Parse the move in the model's reply, or return FALLBACK if it has no valid one."""
    try:
        action = json.loads(content)["action"]
    except (ValueError, TypeError, KeyError):
        return FALLBACK
    return action if action in MOVES else FALLBACK


async def _post(http: httpx.AsyncClient, url: str, body: dict[str, Any]) -> dict[str, Any]:
    """POST JSON and return the JSON response. Raises for an error status."""
    reply = await http.post(url, json=body)
    reply.raise_for_status()
    response: dict[str, Any] = reply.json()
    return response


if __name__ == "__main__":
    main(*sys.argv[1:])
