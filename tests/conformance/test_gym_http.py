"""Conformance of the Gym participant over real HTTP, with agent, policy and resource servers."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import httpx
import pytest

from quiesce.checks.conformance.plugin import ConformanceBase
from quiesce.fsm.ports.participant import Attempt, Restore
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.participant import Gym
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.saved.agents import RetainedResult
from quiesce.servers.agent.server import AgentServer
from quiesce.servers.policy.server import PolicyServer
from quiesce.servers.resource.server import ResourceServer
from quiesce.testing import Conformance
from tests.gym_world import TOKEN, Counter, play, run_request
from tests.harness.model import MockModel
from tests.integration.http_support import Ports, served

Names = dict[str, wire.Kind]  # Maps each server's name to its kind.
ONE_OF_EACH: Names = {"agent0": "agent", "policy": "policy", "tools": "resource"}


class ServedGym(Gym):
    """A Gym participant whose servers run in this process, each on its own port."""

    def __init__(self, root: Path, kinds: Names = ONE_OF_EACH) -> None:
        self.kinds, self.root = kinds, root
        self.ports = Ports(dict.fromkeys([*kinds, "upstream"]))
        self.network = httpx.AsyncHTTPTransport()
        self.counters: list[Counter] = []
        self.incarnation = 1
        self.servers = {name: self._server(kind, name) for name, kind in kinds.items()}
        self.actor = self.new_actor()
        self._up = contextlib.AsyncExitStack()
        super().__init__([self.actor])

    def _server(self, kind: wire.Kind, name: str) -> AgentServer | PolicyServer | ResourceServer:
        urls = self.ports.urls
        if kind == "agent":
            called = {server: urls[server] for server, its in self.kinds.items() if its != "agent"}
            return AgentServer(name, play, called, self.root, TOKEN, inner=self.network)
        if kind == "policy":
            return PolicyServer(
                name, urls["upstream"], MemoryDataPlane(), self.root, TOKEN, inner=self.network
            )
        self.counters.append(counter := Counter())
        return ResourceServer(name, counter.app, codec=counter, root=self.root, token=TOKEN)

    def new_actor(self) -> GymCoordinator:
        urls = self.ports.urls
        return GymCoordinator(
            [GymServer(k, name, urls[name]) for name, k in self.kinds.items()], TOKEN
        )

    @property
    def agents(self) -> dict[str, AgentServer]:
        return {
            name: server for name, server in self.servers.items() if isinstance(server, AgentServer)
        }

    async def start(self) -> None:
        apps = {name: server.app for name, server in self.servers.items()}
        await self._up.enter_async_context(
            served({**apps, "upstream": MockModel().app}, self.ports)
        )
        self._up.push_async_callback(self.network.aclose)
        self._up.push_async_callback(self.actor.close)

    def at_stop(self, close: Callable[[], Awaitable[None]]) -> None:
        self._up.push_async_callback(close)

    async def stop(self) -> None:
        await self._up.aclose()

    async def resume(self, attempt: Attempt | Restore) -> None:
        await super().resume(attempt)
        self.incarnation = attempt.fence.incarnation


class GymInAnotherProcess(Gym):
    """A second Gym participant with its own coordinator for the same servers."""

    def __init__(self, served: ServedGym) -> None:
        self.served, self.actor = served, served.new_actor()
        super().__init__([self.actor])

    async def resume(self, attempt: Attempt | Restore) -> None:
        await super().resume(attempt)
        self.served.incarnation = attempt.fence.incarnation


class Served(ConformanceBase):
    """The hooks through which the conformance suite drives a `ServedGym`."""

    async def make(self) -> ServedGym:
        gym = ServedGym(self.root)
        await gym.start()
        return gym

    async def in_another_process(self, gym: ServedGym) -> Gym:
        other = GymInAnotherProcess(gym)
        gym.at_stop(other.actor.close)
        return other

    async def close(self, gym: ServedGym) -> None:
        await gym.stop()

    async def work(self, gym: ServedGym, number: int) -> None:
        """Run one three-turn rollout. Its result is never acknowledged, so it is retained."""
        request = run_request(f"p{number}_g0", incarnation=gym.incarnation)
        agents = list(gym.agents)
        await gym.actor.run_rollout(agents[number % len(agents)], request)

    async def observe(self, gym: ServedGym) -> Any:
        """Return the retained results and tool state, regardless of which replica has them."""
        known = [item for agent in gym.agents.values() for item in agent._rollouts.entries.items()]
        kept = {name: r for name, r in known if isinstance(r, RetainedResult)}
        results = {name: (r.reply.result, r.reply.rows) for name, r in kept.items()}
        return results, {name: n for counter in gym.counters for name, n in counter.counts.items()}

    async def is_held(self, gym: ServedGym) -> bool:
        return any(server.gate.closed for server in gym.servers.values())


@pytest.mark.sampled(15)
class TestGym(Served, Conformance):
    pass


def replicas(agents: int, resources: int, policies: int = 1) -> Names:
    """Return the names and kinds of the given number of replicas of each service."""
    counts: dict[str, tuple[wire.Kind, int]] = {
        "agent": ("agent", agents),
        "policy": ("policy", policies),
        "tools": ("resource", resources),
    }
    return {f"{name}/{n}": kind for name, (kind, count) in counts.items() for n in range(count)}


RESTORE_TESTS = (
    *("test_round_trip", "test_save_and_restore", "test_what_is_staged", "test_a_failed_restore"),
    *("test_restore_into", "test_a_repeated_activation", "test_start_from", "test_another_process"),
)


def only_restore_tests(suite: type) -> type:
    for name in dir(suite):
        if name.startswith("test_") and not name.startswith(RESTORE_TESTS):
            setattr(suite, name, None)
    return suite


@only_restore_tests
@pytest.mark.sampled(10)
class TestGymOntoAnotherNumber(Served, Conformance):
    """Restores into fresh servers use a different number of replicas than the save did (R10)."""

    async def make(self) -> ServedGym:
        self.made = getattr(self, "made", 0) + 1
        gym = ServedGym(self.root, replicas(2, 3, 1) if self.made % 2 else replicas(1, 2, 2))
        await gym.start()
        return gym
