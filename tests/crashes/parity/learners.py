"""Two ways to train: concurrently with the rollouts, or alternating with them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

from quiesce import Anchor, Restored
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.steps import StepRollouts
from quiesce.participants.controller.training_rows import digest
from quiesce.participants.data_plane.barrier import AsyncBarrier
from tests.assembled.trainer import BOOTSTRAP, TrainPump, learn
from tests.crashes.parity.job import Learner, LearningJob, Plan
from tests.harness.job import Actors, InProcessJob
from tests.harness.processes import Process

STEP_S = 1.0  # The duration of an optimizer step. Its rows stay claimed for this long.


class Beside(Learner):
    """Trains while the pump draws and sends rollouts, and writes a checkpoint for every step."""

    def __init__(self, job: LearningJob, process: Process, root: Path) -> None:
        super().__init__(job, process, root)
        each = job.plan.groups_per_step
        self.optimizer = Optimizer(self.rl, self.anchors, groups_per_step=each)
        self.optimizer.seen, self.optimizer.publish = job.trained, self._publish

    def anchor(self) -> Anchor | None:
        return None if self.rl.committing else self.optimizer.anchor

    async def work(self, restored: Restored) -> None:
        self.optimizer.load(restored.anchor or BOOTSTRAP)
        self._publish()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.pump.run())
            tasks.create_task(self.optimizer.run())
        await self.rl.tend()

    def _publish(self) -> None:
        """Load the new weights into the models before the next prompt is drawn."""
        if self.job.plan.on_policy:
            self.job.models.load(self.optimizer.anchor)


class Optimizer(TrainPump):
    """An optimizer whose steps take time, and which records the rows that it trained on."""

    seen: dict[str, dict[str, Any]]
    publish: Callable[[], None]

    async def _train(self, step: int) -> None:
        self.seen |= await self.rl.rows(step)
        await asyncio.sleep(STEP_S)
        await super()._train(step)
        self.publish()


class ByTurns(Learner):
    """Requests the rollouts of a step and waits for them. It checkpoints every second step and the
    last one, so a crash loses the steps since the checkpoint but not their rollouts."""

    def _controller(self, job: InProcessJob, barrier: AsyncBarrier, gym: Actors) -> RlController:
        self._steps = StepRollouts(self.plane, barrier, gym, group_size=job.group_size)
        return self._steps.rl

    def anchor(self) -> Anchor | None:
        return self._anchor

    async def work(self, restored: Restored) -> None:
        weights = self._anchor = restored.anchor or BOOTSTRAP
        self.anchors.load(weights)
        each, tasks = self.job.plan.groups_per_step, self.job.tasks
        last = len(tasks) // each
        unsaved: dict[str, Any] = {}
        for step in range(weights.step + 1, last + 1):
            self.job.models.load(weights)
            rows = await self._steps.play(step, tasks[(step - 1) * each : step * each])
            await asyncio.sleep(STEP_S)
            seen = {row["rollout"]: row for row in rows}
            self.job.trained |= seen
            learned = learn(step, seen, weights)
            unsaved |= learned["rows"]
            weights = Anchor(step, digest(learned))
            if step % 2 == 0 or step == last:
                weights = await self._checkpoint(step, {**learned, "rows": unsaved})
                unsaved = {}

    async def _checkpoint(self, step: int, learned: dict[str, Any]) -> Anchor:
        async with self.engine.exclusive("checkpoint"):
            anchor = self.anchors.write(step, learned)
            await self._steps.saved(step)
            self._anchor = anchor
        return anchor


PLANS = {
    "beside": Plan(trainer=Beside),
    "ahead": Plan(trainer=Beside, groups_per_step=1, ahead=3),
    "by turns": Plan(trainer=ByTurns),
}
