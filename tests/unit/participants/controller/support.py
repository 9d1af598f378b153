"""Starts controllers, and drives their pumps and steps."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Anchor, NotReleased, Refused
from quiesce.fsm.ports.participant import Attempt, Participant, Restore
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.participants.controller.participant import Controller
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.controller.steps import StepRollouts
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.storage.memory.store import MemoryDisk, MemoryStore
from tests.controller_support import ControllerHarness, FakeGym, FakeRun, play, send_all, world


async def buffered(job: ControllerHarness, groups: int = 1) -> None:
    """Draw, play and seal complete groups."""
    for _ in range(groups):
        await job.rl.draw()
    for request in await send_all(job):
        assert await play(job, request)


class GymPart(Participant):
    """Saves and restores a FakeGym. `silent` lists servers that do not confirm their release."""

    name = "gym"

    def __init__(self, gym: FakeGym) -> None:
        self.gym = gym
        self.silent: frozenset[str] = frozenset()
        self.refusal: str | None = None

    async def prepare(self, attempt: Attempt) -> None:
        await self.gym.park()

    async def commit(self, attempt: Attempt) -> dict[str, Any]:
        async with attempt.part() as part:
            for name, run in self.gym.runs.items():
                record = [name, run.server, run.attempt_index, run.calls, run.rows, run.result]
                part.document(name, record)
        return {"_rows": {name: run.rows for name, run in self.gym.runs.items()}}

    async def restore(self, restore: Restore) -> dict[str, Any]:
        saved = restore.saved()
        for entry in saved.files():
            stem = entry.path.rsplit("/", 1)[-1].removesuffix(".json")
            name, *fields = saved.document(stem)
            self.gym.runs[name] = FakeRun(*fields)
        return self.gym.facts()

    async def reconcile(self, restore: Restore) -> None:
        if self.refusal:
            raise Refused(self.refusal)
        for name in restore.facts["controller"]["discard"]:
            self.gym.runs.pop(name, None)

    async def resume(self, attempt: Attempt | Restore) -> None:
        self.gym.go_on()
        if self.silent:
            raise NotReleased(self.silent)


class ControllerProcess:
    """One trainer process, with its controller, participants and engine."""

    def __init__(self, disk: MemoryDisk, **options: Any) -> None:
        self.world: ControllerHarness = world(tasks=4, opened=False, **options)
        self.rl, self.gym = self.world.rl, self.world.gym
        self.gym_part = GymPart(self.gym)
        self.controller = Controller(self.rl)
        self.store = MemoryStore(disk)
        self.engine = self.new_engine(lambda: Anchor(self.rl.step, "weights"))

    def new_engine(self, anchor: Callable[[], Anchor]) -> SnapshotEngine:
        return SnapshotEngine(
            EngineConfig(resume_attempts=1),
            self.store,
            [self.gym_part, DataPlanePart(self.world.plane), self.controller],
            barrier=self.world.barrier.cut,
            anchor=anchor,
        )


async def started(disk: MemoryDisk, **options: Any) -> ControllerProcess:
    job = ControllerProcess(disk, **options)
    await job.engine.restore(if_none="start")
    return job


async def at_once(seconds: float) -> None:
    await asyncio.sleep(0)


def rollout_pump(job: ControllerHarness, **options: int) -> RolloutPump:
    limits = {"concurrency": 4, "max_open_groups": 2} | options
    return RolloutPump(job.rl, **limits, sleep=at_once)


def tasks(step: int) -> list[dict[str, Any]]:
    return [{"prompt": f"{step}.{number}"} for number in range(2)]


def begin(
    plane: MemoryDataPlane | None = None, **options: Any
) -> tuple[ControllerHarness, StepRollouts]:
    """Build a job with two siblings per prompt and with dispatch still closed."""
    plane, barrier = plane or MemoryDataPlane(), AsyncBarrier()
    gym = FakeGym(plane)
    gym.auto = True
    steps = StepRollouts(plane, barrier, gym, group_size=2, **options)
    return ControllerHarness(steps.rl, gym, plane, barrier), steps


def opened(**options: Any) -> tuple[ControllerHarness, StepRollouts]:
    job, steps = begin(**options)
    job.rl.open_dispatch(frozenset())
    return job, steps


def asked(job: ControllerHarness) -> list[str]:
    return [request.rollout_id for request in job.gym.asked]
