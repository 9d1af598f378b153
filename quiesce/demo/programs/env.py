"""Coding agents in sandboxes as an environment of the demo."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from attrs import frozen

from quiesce.demo.audit import Audit, Evidence
from quiesce.demo.envs import DemoFailed, Deployment, Env, Start
from quiesce.demo.events import Follow
from quiesce.demo.frozenlake_env import FrozenLake
from quiesce.demo.options import GENERATIONS, Options
from quiesce.demo.programs import audit, sandboxes
from quiesce.demo.programs.repositories import REPOSITORIES, Repository
from quiesce.demo.programs.story import ProgramStory
from quiesce.participants.gym.protocol.wire import Kind
from quiesce.sandbox import SandboxError


@frozen
class Programs(Env):
    options: Options
    waits_for_sink = True
    story = ProgramStory

    def servers(self, life: int) -> dict[str, Kind]:
        """Return each agent and policy server's kind by name, for start number `life`."""
        servers = FrozenLake(self.options).servers(life)
        return {name: kind for name, kind in servers.items() if kind != "resource"}

    def prompt(self, seed: int) -> dict[str, Any]:
        """Return the repair task of the prompt group with this seed."""
        repository, group = _repository(seed), self.options.seeds.index(seed)
        return {"task": repository.task, "repository": repository.name, "group": group}

    def turns(self, seed: int) -> int:
        """Return the number of commands that repair this seed's repository."""
        return len(_repository(seed).repair(""))

    def server(self, spec: Deployment, name: str) -> Start:
        """Return how to start the process of the named server."""
        return Start("quiesce.demo.servers", [str(spec.places.spec), name])

    def model(self, spec: Deployment) -> Start:
        """Return how to start the scripted coding model."""
        return Start("quiesce.demo.programs.model", [str(spec.places.spec)])

    def prepare(self, spec: Deployment) -> None:
        """Write the repositories, and check that sandboxes work. Raises `DemoFailed`."""
        for name, repository in REPOSITORIES.items():
            repository.write(spec.places.repositories / name)
        try:
            asyncio.run(sandboxes.try_out(spec.places))
        except SandboxError as error:
            where = "The scratch folder is in the demo's folder, which --folder moves."
            raise DemoFailed(f"{error}\n{where}") from None

    def clean(self, spec: Deployment) -> None:
        """Remove the folders that killed sandboxes left behind."""
        sandboxes.remove(spec.places)

    def audit(self, spec: Deployment, evidence: Evidence, found: Mapping[str, Any]) -> Audit:
        """Audit the job from its logs, the trainer's output `found` and sandbox leftovers."""
        places = spec.places
        resumed = [one for one in Follow(places.events).new() if one.pop("event") == "resumed"]
        more = audit.ProgramEvidence(
            crashes=self.options.crashes,
            calls=[audit.Call(**call) for call in Follow(places.calls).new()],
            resumed=[audit.Resumed(**one) for one in resumed],
            rewards=found["rewards"],
            chained=found["chained"],
            folders=sandboxes.folders(places),
            processes=sandboxes.processes(places),
        )
        return audit.audit(evidence, more)


def _repository(seed: int) -> Repository:
    """Return the repository that the prompt group with this seed repairs."""
    return list(REPOSITORIES.values())[seed // GENERATIONS % len(REPOSITORIES)]
