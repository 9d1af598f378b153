"""The processes of a small job: a model, three Gym servers and a trainer.

Rollouts have a few turns, and new ones keep starting until the test stops them.

A fork server (tests.kills.forkserver) imports this module once, and each forked process calls
`main([name, job])`.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from attrs import frozen

from quiesce import Anchor, Config, Engine, FolderStore, Participant
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.controller.participant import Controller
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.data_plane.plane import DataPlane
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.client.ray_handle import as_local_actor
from quiesce.participants.gym.participant import Gym
from quiesce.participants.gym.protocol import wire
from quiesce.servers.agent.server import AgentServer
from quiesce.servers.policy.server import PolicyServer
from quiesce.servers.policy.sink import HttpSink, receiving
from quiesce.servers.resource.server import ResourceServer
from quiesce.servers.serve import serve
from tests.assembled.spec import write_atomically
from tests.assembled.trainer import BOOTSTRAP, Anchors, TrainPump, log_to_stderr
from tests.gym_world import Counter
from tests.harness.job import play
from tests.harness.model import MockModel
from tests.kills.places import Early, Late, Places

TOKEN = "secret"
SERVERS: dict[str, wire.Kind] = {"agent": "agent", "tools": "resource", "policy": "policy"}
GROUP, IN_FLIGHT = 2, 6
MODEL_S = 0.1  # The model's delay, which only keeps the job from using up the machine's CPU.
# There are more tasks than any test draws.
TASKS = [{"say": f"prompt {number}"} for number in range(100_000)]


@frozen
class JobFolder:
    """The settings and paths that a job's processes share. `engine` is the engine's config."""

    path: Path
    ports: dict[str, int]
    engine: dict[str, Any]

    @classmethod
    def read(cls, path: Path) -> JobFolder:
        said = json.loads((path / "job.json").read_text(encoding="utf-8"))
        return cls(path, **said)

    def url(self, name: str) -> str:
        return f"http://127.0.0.1:{self.ports[name]}"

    @property
    def root(self) -> Path:
        return self.path / "snapshots"

    @property
    def anchors(self) -> Path:
        return self.path / "anchors"

    @property
    def enough(self) -> Path:
        """Once this file exists, no more prompts are drawn."""
        return self.path / "enough"

    @property
    def chosen(self) -> Path:
        """If this file exists, it names the snapshot that the next trainer must go back to."""
        return self.path / "chosen"

    @property
    def ended(self) -> Path:
        """A trainer that has finished writes the number of prompts drawn to this file."""
        return self.path / "ended"


class Steps(Anchors):
    """Checkpoints, with a place just before and just after a step becomes durable."""

    def __init__(self, root: Path, places: Places) -> None:
        super().__init__(root)
        self._places = places

    def write(self, step: int, body: Mapping[str, Any]) -> Anchor:
        self._places.reach("train.begins")
        anchor = super().write(step, body)
        self._places.reach("train.durable")
        return anchor


class Prompts(ListLoader):
    def __init__(self, enough: Path) -> None:
        super().__init__(TASKS)
        self._enough = enough

    @property
    def exhausted(self) -> bool:
        return self._enough.exists()


# -- servers ---------------------------------------------------------------------------------------


def server(job: JobFolder, name: str) -> Any:
    if name == "agent":
        others = {other: job.url(other) for other in ("policy", "tools")}
        return AgentServer(name, play, others, job.root, TOKEN, run_token=TOKEN).app
    if name == "policy":
        sink = HttpSink(job.url("sink"), TOKEN)
        return PolicyServer(name, job.url("model"), sink, job.root, TOKEN).app
    counter = Counter()
    return ResourceServer(name, counter.app, codec=counter, root=job.root, token=TOKEN).app


async def model(scope: Any, receive: Any, send: Any) -> None:
    if scope["type"] == "http":
        await asyncio.sleep(MODEL_S)
    await MockModel().app(scope, receive, send)


# -- the trainer -----------------------------------------------------------------------------------


class SubprocessTrainer:
    def __init__(
        self, job: JobFolder, places: Places, plane: DataPlane, part: Participant, actor: Any
    ) -> None:
        self.job, barrier = job, AsyncBarrier()
        self.rl = RlController(
            plane,
            barrier,
            as_local_actor(actor),
            Prompts(job.enough),
            group_size=GROUP,
            max_start_overs=1_000_000,  # Allow one for every kill.
        )
        self.train = TrainPump(self.rl, Steps(job.anchors, places), groups_per_step=1)
        self.pump = RolloutPump(self.rl, concurrency=IN_FLIGHT, max_open_groups=IN_FLIGHT)
        self.engine = Engine(
            Config.from_mapping(job.engine),
            FolderStore(job.root),
            [Gym([actor]), part, Controller(self.rl), Early(places), Late(places)],
            barrier=barrier,
            anchor=lambda: None if self.rl.committing else self.train.anchor,
        )

    async def live(self) -> None:
        chosen = self.job.chosen.read_text() if self.job.chosen.exists() else None
        restored = await self.engine.restore(snapshot=chosen, if_none="start")
        self.train.load(restored.anchor or BOOTSTRAP)
        async with self.engine.running(), asyncio.TaskGroup() as group:
            group.create_task(self.train.run())
            await self.pump.run()
        await self.engine.close()
        write_atomically(self.job.ended, str(self.rl.loader.drawn))


def servers(job: JobFolder) -> list[GymServer]:
    return [GymServer(kind, name, job.url(name)) for name, kind in SERVERS.items()]


async def live(
    job: JobFolder, places: Places, plane: DataPlane, part: Participant, actor: Any
) -> None:
    """Run one trainer process. `part` is the plane's participant, `actor` the Gym coordinator."""
    async with receiving(plane, TOKEN, job.ports["sink"]):
        await SubprocessTrainer(job, places, plane, part, actor).live()


def begin(name: str, folder: str) -> tuple[JobFolder, Places]:
    log_to_stderr()
    job = JobFolder.read(Path(folder))
    places = Places(job.path, name)
    places.install()
    return job, places


def main(arguments: list[str]) -> None:
    name, folder = arguments
    job, places = begin(name, folder)
    if name == "trainer":
        plane, actor = MemoryDataPlane(), GymCoordinator(servers(job), TOKEN, run_token=TOKEN)
        asyncio.run(live(job, places, plane, DataPlanePart(plane), actor))
    elif name == "model":
        serve(model, "127.0.0.1", job.ports[name])
    else:
        serve(places.around(server(job, name)), "127.0.0.1", job.ports[name])
