"""A fleet: Gym servers in this process, with any number of live rollouts that wait for the model.

Only the network and the model are simulated. The loops, journals, gates and files are real. A
rollout takes one more turn each time `Model.allow` names it.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import secrets
import statistics
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import httpx
from attrs import frozen

from quiesce._engine.planning import lognormal_factor
from quiesce._servers.agent.server import AgentServer
from quiesce._servers.policy.server import PolicyServer
from quiesce._servers.resource.server import ResourceServer
from quiesce._testing.in_process import ByHost
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.protocol import wire

TOKEN = secrets.token_hex(16)
AT_ONCE = 200  # rollouts that are started together
STOP_S = 120.0
MODEL_SHARE = 0.75  # the model's share of a turn's bytes; the rest is the tool's reply


@frozen
class Size:
    """The size of a fleet.

    Attributes:
        bytes_each: The size of a rollout's journal after `turns` turns.
        agents: The number of agent servers.
        call_s: How long a model call takes. With `scattered`, calls vary around this mean.
    """

    rollouts: int
    bytes_each: int = 2_000
    turns: int = 1
    agents: int = 1
    call_s: float = 0.0
    scattered: bool = False
    write_ahead: bool = False


class Model(httpx.AsyncBaseTransport):
    """A model that answers a rollout's nth call once n turns are allowed, after `delay_s`."""

    def __init__(
        self, turns: int, reply_bytes: int, delay_s: float = 0.0, *, scattered: bool = False
    ) -> None:
        self._turns, self._text, self._delay_s = turns, "x" * reply_bytes, delay_s
        self._scattered = scattered  # delays vary by call, but are the same in every run
        self._allowed: dict[str, int] = {}
        self._waiting: dict[str, asyncio.Event] = {}
        self._came = asyncio.Event()

    @classmethod
    def of(cls, size: Size) -> Model:
        reply_bytes = int(size.bytes_each / size.turns * MODEL_SHARE)
        return cls(size.turns, reply_bytes, size.call_s, scattered=size.scattered)

    async def asked(self, rollout: str) -> None:
        """Wait until the rollout has sent a call for a turn that is not allowed yet."""
        while rollout not in self._waiting:
            self._came.clear()
            await self._came.wait()

    def allow(self, rollouts: Iterable[str]) -> None:
        """Allow each of these rollouts one more turn."""
        for name in rollouts:
            self._allowed[name] = self._allowed.get(name, self._turns) + 1
            if name in self._waiting:
                self._waiting.pop(name).set()

    def go_on(self, delay_s: float) -> None:
        """Answer every call from now on, each after `delay_s`."""
        self._turns, self._delay_s = sys.maxsize, delay_s
        for event in self._waiting.values():
            event.set()
        self._waiting.clear()

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if not request.url.path.startswith("/v1/"):
            return httpx.Response(200)  # the response to /pause and /resume
        payload = json.loads(await request.aread())
        name, turn = payload["user"], payload["turn"]
        while turn > self._allowed.get(name, self._turns):
            self._came.set()
            await self._waiting.setdefault(name, asyncio.Event()).wait()
        if self._delay_s:
            factor = lognormal_factor(random.Random(f"{name} {turn}")) if self._scattered else 1.0
            await asyncio.sleep(self._delay_s * factor)
        tokens = [{"token": "token_id:7", "logprob": -0.5}]
        choice = {"message": {"content": self._text}, "logprobs": {"content": tokens}}
        return httpx.Response(200, json={"choices": [choice]})


async def turns_taken_s(model: Model, rollouts: Sequence[str]) -> float:
    """Return the mean time from now until a rollout has taken all its allowed turns."""
    begun_s = time.perf_counter()

    async def taken_s(name: str) -> float:
        await model.asked(name)
        return time.perf_counter() - begun_s

    return statistics.mean(await asyncio.gather(*map(taken_s, rollouts)))


class Tools:
    """A tool that counts each rollout's calls, and returns replies of a fixed size."""

    def __init__(self, reply_bytes: int) -> None:
        self._text, self.calls = "y" * reply_bytes, dict[str, int]()

    @classmethod
    def of(cls, size: Size) -> Tools:
        return cls(int(size.bytes_each / size.turns * (1 - MODEL_SHARE)))

    async def app(self, scope: Any, receive: Any, send: Any) -> None:
        name = dict(scope["headers"]).get(wire.ROLLOUT.encode(), b"").decode()
        while (await receive()).get("more_body"):
            pass
        self.calls[name] = self.calls.get(name, 0) + 1
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": self._text.encode()})

    def export_session(self, rollout_id: str) -> Any:
        return self.calls.get(rollout_id, 0)

    def import_session(self, rollout_id: str, state: Any) -> None:
        self.calls[rollout_id] = state

    def drop_session(self, rollout_id: str) -> None:
        self.calls.pop(rollout_id, None)


class Rows:
    """A capture sink that discards its rows, because `benchmarks.rows` measures them separately."""

    async def put(self, key: str, row: Any) -> None:
        pass


async def play(task: dict[str, Any], http: httpx.AsyncClient) -> None:
    """Call the model and the tool in turn, until the rollout is cancelled."""
    for turn in itertools.count(1):
        body = {"user": task["name"], "turn": turn, "messages": [{"role": "user", "content": ""}]}
        (await http.post("http://policy/v1/chat/completions", json=body)).raise_for_status()
        (await http.post("http://tools/call", json={})).raise_for_status()


def run_request(name: str) -> wire.RunRequest:
    return wire.RunRequest(
        rollout_id=name, attempt_index=0, incarnation=1, lineage=0,
        expect="fresh", task={"name": name},
    )  # fmt: skip


class Fleet:
    """One policy server, one resource server and `size.agents` agent servers that share `root`."""

    def __init__(self, root: Path, size: Size) -> None:
        self.size, self.model, self.tools = size, Model.of(size), Tools.of(size)
        self.policy = PolicyServer(
            "policy", "http://model", Rows(), root, TOKEN, pause_routes="vllm", inner=self.model
        )
        self.resource = ResourceServer("tools", self.tools.app, self.tools, root=root, token=TOKEN)
        inner = {
            "policy": httpx.ASGITransport(self.policy.app),
            "tools": httpx.ASGITransport(self.resource.app),
        }
        calls = {name: f"http://{name}" for name in inner}
        self.agents = {
            f"agent{n}": AgentServer(
                f"agent{n}", play, calls, root, TOKEN, inner=inner, write_ahead=size.write_ahead
            )
            for n in range(size.agents)
        }
        apps = {"policy": self.policy.app, "tools": self.resource.app}
        apps |= {name: agent.app for name, agent in self.agents.items()}
        servers = [GymServer(kind_of(name), name, f"http://{name}") for name in apps]
        self.actors = [GymCoordinator(servers, TOKEN, transport=ByHost(apps))]
        self.names = [f"p{n}_g0" for n in range(size.rollouts)]
        self._runs: list[asyncio.Task[Any]] = []

    async def start(self) -> None:
        """Start all rollouts, and wait until each has taken its turns and waits for the model."""
        await self.begin(self.names)

    async def begin(self, names: list[str]) -> None:
        """Like `start`, but for these rollouts only."""
        agents = list(self.agents.values())
        for begun in range(0, len(names), AT_ONCE):
            some = names[begun : begun + AT_ONCE]
            for name in some:
                agent = agents[len(self._runs) % len(agents)]
                self._runs.append(asyncio.create_task(agent.run(run_request(name))))
            await self.settled(some)

    async def take_a_turn(self, rollouts: list[str]) -> None:
        self.model.allow(rollouts)
        await self.settled(rollouts)

    async def settled(self, rollouts: list[str]) -> None:
        """Wait until each of these rollouts is waiting for the model."""
        for name in rollouts:
            await self.model.asked(name)

    async def stop(self) -> None:
        """Retire all rollouts, and wait until the servers have dropped them."""
        await self.actors[0].retire(self.names, STOP_S, incarnation=1)
        await asyncio.gather(*self._runs, return_exceptions=True)
        async with asyncio.timeout(STOP_S):
            while self.policy.live_runs():  # noqa: ASYNC110  the coordinator notifies it
                await asyncio.sleep(0.01)


def kind_of(name: str) -> wire.Kind:
    return "policy" if name == "policy" else "resource" if name == "tools" else "agent"
