"""A complete trainer with any number of Gym servers in one process. The servers, the controller
and the snapshot folder are real, but there are no sockets."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import httpx
from starlette.requests import Request

from quiesce import Anchor, Config, Engine, FolderStore
from quiesce.checks.in_process import ByHost, InProcess
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.gym.protocol import wire
from quiesce.servers.agent.server import AgentServer
from quiesce.servers.policy.server import PolicyServer
from quiesce.servers.resource.server import ResourceServer
from tests.gym_world import TOKEN, Counter, play
from tests.harness.job import agent_server, all_participants, coordinator
from tests.harness.model import MockModel
from tests.harness.network import url_of

Names = dict[str, wire.Kind]  # Maps each server's name to its kind.
Server = AgentServer | PolicyServer | ResourceServer
GROUPS, GROUP_SIZE, TURNS = 3, 4, 3
ROLLOUTS = [f"p{group}_g{member}" for group in range(GROUPS) for member in range(GROUP_SIZE)]
ANCHOR = Anchor(0, "base weights")


def replicas(agents: int, resources: int, policies: int = 1) -> Names:
    """Return the names and kinds of the given number of replicas of each service."""
    counts: dict[str, tuple[wire.Kind, int]] = {
        "agent": ("agent", agents),
        "policy": ("policy", policies),
        "tools": ("resource", resources),
    }
    return {f"{name}/{n}": kind for name, (kind, count) in counts.items() for n in range(count)}


async def rollout(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
    return {"reward": 1.0, "history": await play(task, http)}


class JobAttempt:
    """One attempt of the trainer and all Gym servers. Only `root` outlives it.

    Args:
        answers: The number of calls that the model answers before it waits for `unblocked`.
        lives_on: Servers that survive from an earlier attempt.
        changes: Arguments for the newly created servers, by service.
    """

    def __init__(
        self,
        root: Path,
        kinds: Names,
        *,
        answers: int | None = None,
        lives_on: Mapping[str, Server] | None = None,
        **changes: dict[str, Any],
    ) -> None:
        self.root, self.kinds, self.changes = root, kinds, changes
        self.plane = MemoryDataPlane()
        self.network = ByHost({})
        self.model = MockModel(before=self._limit_answers)
        self._answers_left = math.inf if answers is None else answers
        self._all_blocked = asyncio.Event()
        self.unblocked = asyncio.Event()
        self.tools: dict[str, Counter] = {}
        self.servers: dict[str, Server] = dict(lives_on or {})
        for name in kinds.keys() - self.servers.keys():
            self.servers[name] = self._server(kinds[name], name)
        for name, server in self.servers.items():
            self.network.apps[httpx.URL(url_of(name)).host] = InProcess(server.app)
        self.actor = coordinator(kinds, self.network)
        barrier = AsyncBarrier()
        prompts = [{"turns": TURNS, "say": f"prompt {n}"} for n in range(GROUPS)]
        self.rl = RlController(
            self.plane, barrier, self.actor, ListLoader(prompts), group_size=GROUP_SIZE
        )
        self.pump = RolloutPump(self.rl, concurrency=len(ROLLOUTS), max_open_groups=GROUPS)
        self.engine = Engine(
            Config(drain="none"),
            FolderStore(root),
            all_participants([self.actor], self.plane, self.rl),
            barrier=barrier,
            anchor=lambda: ANCHOR,
        )

    async def _limit_answers(self, _: Request) -> None:
        self._answers_left -= 1
        if self._answers_left < 0 and not self.unblocked.is_set():
            if self._answers_left == -len(ROLLOUTS):
                self._all_blocked.set()
            await self.unblocked.wait()

    def _server(self, kind: wire.Kind, name: str) -> Server:
        changes = self.changes.get(name.partition("/")[0], {})
        if kind == "agent":
            return agent_server(name, rollout, self.kinds, self.root, self.network, **changes)
        if kind == "policy":
            inner = InProcess(self.model.app)
            return PolicyServer(name, "http://up", self.plane, self.root, TOKEN, inner=inner)
        self.tools[name] = counter = Counter()
        options = {"codec": counter} | changes
        return ResourceServer(name, counter.app, root=self.root, token=TOKEN, **options)

    async def play(self) -> None:
        """Run until every rollout has finished or is blocked on the model."""
        pumping = asyncio.create_task(self.pump.run())
        blocked = asyncio.create_task(self._all_blocked.wait())
        await asyncio.wait({pumping, blocked}, return_when=asyncio.FIRST_COMPLETED)
        if pumping.done():
            await pumping

    @property
    def agents(self) -> list[str]:
        return [name for name, kind in self.kinds.items() if kind == "agent"]

    def applied(self) -> list[str]:
        """Return all tool effects of this attempt, sorted by rollout."""
        return sorted(effect for counter in self.tools.values() for effect in counter.applied)
