"""A job that learns: two Gyms, checkpoints, and a trainer whose steps change the weights."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from attrs import frozen

from quiesce import Config
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.placement import service_of
from tests.assembled.trainer import Anchors
from tests.crashes.parity.played import Models, play, tools
from tests.gym_world import TOKEN
from tests.harness.job import CONFIG, InProcessJob, InProcessTrainer, Servers, agent_server
from tests.harness.processes import Process
from tests.provenance import without_provenance

SERVICES: Servers = {
    "agent": "agent",
    "policy": "policy",
    "dice": "resource",
    "notes": "resource",
    "judge": "resource",
}


def gym(at: str = "", **replicas: int) -> Servers:
    """Return one server per service, or as many as `replicas` sets. `at` is a name suffix."""
    return {
        f"{service}{at}/{number}" if service in replicas else f"{service}{at}": kind
        for service, kind in SERVICES.items()
        for number in range(replicas.get(service, 1))
    }


HERE = (gym(agent=2), gym(".b"))
ELSEWHERE = (gym(agent=3, dice=2, policy=2), gym(".b", agent=2, notes=2, judge=2))


class Learner(InProcessTrainer):
    """A trainer with checkpoints."""

    def __init__(self, job: LearningJob, process: Process, root: Path) -> None:
        self.anchors = Anchors(job.checkpoints)
        super().__init__(job, process, root)
        self._rows, self.rl.rows = self.rl.rows, self._samples

    async def _samples(self, step: int) -> dict[str, dict[str, Any]]:
        return {name: without_provenance(row) for name, row in (await self._rows(step)).items()}


@frozen(kw_only=True)
class Plan:
    """How a job trains. `ahead` is the number of groups drawn before an earlier one is trained on.
    If that is more than a step uses, the weights behind a turn would be unpredictable, so the
    model's weights stay fixed."""

    trainer: Callable[[LearningJob, Process, Path], Learner]
    groups_per_step: int = 2
    ahead: int = 2

    @property
    def on_policy(self) -> bool:
        return self.ahead == self.groups_per_step


class LearningJob(InProcessJob):
    """A job that trains. `trained` maps each rollout to its row as a step last saw it."""

    trainer: Learner
    group_size = 2
    tasks: Sequence[dict[str, Any]] = [
        {"say": f"prompt {number}", "alone": number % 3 == 0} for number in (3, 0, 4, 1, 5, 2)
    ]

    def __init__(self, folder: Path, plan: Plan, config: Config = CONFIG) -> None:
        self.plan, self.ahead, self.config = plan, plan.ahead, config
        self.checkpoints, self.models = folder / "checkpoints", Models()
        self.trained: dict[str, dict[str, Any]] = {}
        super().__init__(folder / "root", HERE, model=self.models)

    def _server(self, kind: wire.Kind, name: str, neighbours: Servers) -> Any:
        _, _, at = service_of(name).partition(".")
        if kind == "policy":
            return super()._server(kind, name, neighbours)
        if kind == "resource":
            return tools(name, self.root, TOKEN)
        at = at and f".{at}"
        loop = partial(play, at=at)
        return agent_server(name, loop, neighbours, self.root, self.network, policy=f"policy{at}")

    def rollouts(self, drawn: int) -> list[str]:
        """Return the rollout ids of the first `drawn` prompts."""
        return [
            f"p{number}_g{member}" for number in range(drawn) for member in range(self.group_size)
        ]

    def restart_servers(self, *, elsewhere: bool = False) -> None:
        """Restart all servers at once. With `elsewhere`, change the numbers of replicas."""
        for host in self.network.hosts.values():
            host.process.kill()
        self.network.hosts.clear()
        self.servers.clear()
        if elsewhere:
            self.actors = ELSEWHERE if self.actors == HERE else HERE
        self.start_servers()

    def _trainer(self, process: Process, root: Path) -> InProcessTrainer:
        return self.plan.trainer(self, process, root)
