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
        servers = FrozenLake(self.options).servers(life)
        return {name: kind for name, kind in servers.items() if kind != "resource"}

    def prompt(self, seed: int) -> dict[str, Any]:
        repository, group = _repository(seed), self.options.seeds.index(seed)
        return {"task": repository.task, "repository": repository.name, "group": group}

    def turns(self, seed: int) -> int:
        return len(_repository(seed).repair(""))

    def server(self, spec: Deployment, name: str) -> Start:
        return Start("quiesce.demo.servers", [str(spec.places.spec), name])

    def model(self, spec: Deployment) -> Start:
        return Start("quiesce.demo.programs.model", [str(spec.places.spec)])

    def prepare(self, spec: Deployment) -> None:
        for name, repository in REPOSITORIES.items():
            repository.write(spec.places.repositories / name)
        try:
            asyncio.run(sandboxes.try_out(spec.places))
        except SandboxError as error:
            where = "The scratch folder is in the demo's folder, which --folder moves."
            raise DemoFailed(f"{error}\n{where}") from None

    def clean(self, spec: Deployment) -> None:
        sandboxes.remove(spec.places)

    def audit(self, spec: Deployment, evidence: Evidence, found: Mapping[str, Any]) -> Audit:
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
    return list(REPOSITORIES.values())[seed // GENERATIONS % len(REPOSITORIES)]
