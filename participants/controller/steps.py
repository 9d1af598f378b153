"""Rollouts for a synchronous trainer, which submits one step's prompts and waits for the rows."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.pause_block import enclosing_pause
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.dispatch import GymCalls
from quiesce.participants.controller.loader import StepLoader
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.controller.restoring import GAVE_UP, OTHER_PROMPTS, RESTORED
from quiesce.participants.data_plane.plane import Barrier, DataPlane
from quiesce.storage.journal.values import plain_task
from quiesce.util.logs import logger

_log = logger("quiesce.controller")
Task = Mapping[str, Any]


class StepRollouts:
    """Runs the rollouts of one training step at a time, for synchronous trainers.

    After a restore, finished rollouts are available at once, and the others continue from their
    last saved turn. Rollouts of a later step wait until the trainer reaches that step, so that each
    turn is sampled from the intended weights.

    Args:
        plane: The data plane for capture rows and training rows.
        barrier: The barrier that the engine also has.
        gym: A `GymCoordinator` that reaches the servers.
        group_size: The number of rollouts for each task.
        concurrency: The most rollouts in flight.
        max_start_overs: As for `RlController`.
        max_masked: As for `RlController`.
        max_outages: As for `RlController`.
        keep_rollouts: As for `RlController`.

    Attributes:
        rl: The underlying `RlController`. Pass it to the `Controller` participant.
    """

    def __init__(
        self,
        plane: DataPlane,
        barrier: Barrier,
        gym: GymCalls,
        *,
        group_size: int,
        concurrency: int = 64,
        max_start_overs: int = 8,
        max_masked: int = 0,
        max_outages: int = 64,
        keep_rollouts: Path | str | None = None,
    ) -> None:
        loader = StepLoader()
        self.rl: RlController = RlController(
            plane,
            barrier,
            gym,
            loader,
            group_size=group_size,
            max_start_overs=max_start_overs,
            max_masked=max_masked,
            max_outages=max_outages,
            keep_rollouts=keep_rollouts,
        )
        pump = RolloutPump(self.rl, concurrency=concurrency, max_open_groups=1)
        self._player = StepPlayer(loader, pump)

    async def play(
        self, step: int, tasks: Sequence[Task], *, arrays: bool = False
    ) -> list[dict[str, Any]]:
        """Run a step's rollouts, and return their training rows.

        After a cancellation, a timeout or a refusal, call it again with the same tasks. It keeps
        the progress so far, and restarts the groups that were dropped.

        Args:
            step: The trainer's step, counted without gaps. The first one follows the step of the
                trainer's checkpoint, so it is 1 after `Anchor(0, ...)`.
            tasks: The step's tasks. If a snapshot has rollouts of other tasks for this step, they
                are dropped with a warning.
            arrays: As for `RlController.rows`.

        Returns:
            `group_size` rows for each task, in the order of the tasks. If `max_masked` allows
                incomplete groups, each missing rollout has a placeholder row with the column
                `masked`.

        Raises:
            ValueError: The step already has another batch, or a task cannot be sent. Nothing has
                changed.
            Refused: A rollout started over too often, or its result cannot be sent. The code is
                `gave_up`.
        """
        names = await self._player.play(step, tasks)
        rows = await (self.rl.rows(step, arrays=True) if arrays else self.rl.rows(step))
        return [rows[name] for name in names]

    async def saved(self, step: int) -> None:
        """Report that the trainer's checkpoint of this step is on disk, and drop the rows up to it.

        Call it inside `Engine.exclusive`, and set the anchor (the checkpoint that snapshots belong
        to) to the same step before that block ends.
        """
        await self._player.saved(step)


class StepPlayer:
    """Draws, runs and claims the groups of each step, for `StepRollouts` and `Job.play`."""

    def __init__(self, loader: StepLoader, pump: RolloutPump) -> None:
        self._rl = pump.rl
        self._loader = loader
        self._pump = pump

    async def play(self, step: int, tasks: Sequence[Task]) -> list[str]:
        """Run and claim a step's rollouts. Return their ids, in the order of the tasks."""
        if enclosing_pause() is not None:
            _log.warning(
                "Step %d waits until the paused() block has ended. To evaluate inside the block, "
                "use quiesce.rollouts.Runner.", step,
            )  # fmt: skip
        for number, task in enumerate(tasks):
            plain_task(task, f"task {number} of step {step} cannot be sent")
        await self._drop(step, self._loader.outdated(step, tasks))
        self._rl.losses.step_requested(step)
        async with self._rl.mutation("draw") as permit:  # Draw all of the step's prompts or none.
            if self._loader.drawn == 0:
                self._rl.ledger.begin(permit, step - 1)
            numbers = self._loader.set_tasks(step, tasks, self._groups(step))
            while await self._rl.draw() is not None:
                pass
        by_prompt, incarnation = self._groups(step), self._rl.incarnation
        groups = [by_prompt[number] for number in numbers]
        await self._pump.run(groups)
        if await self._rl.claim(step, groups) is None:
            if incarnation != self._rl.incarnation:
                raise Refused(
                    RESTORED, f"The job was restored during step {step}. Play the step again."
                )
            why = self._pump.last_refusal or "a rollout started over too often (see the log)"
            raise Refused(
                GAVE_UP,
                f"step {step}: {why}\nPlay the step again after fixing that, or without that "
                "task. Finished rollouts are not repeated.",
            )
        return [entry.rollout_id for group in groups for entry in self._rl.ledger.group(group)]

    def _groups(self, step: int) -> dict[int, str]:
        """Return, by prompt, the groups that this step has claimed or that no step has yet."""
        ledger = self._rl.ledger
        claimed = map(ledger.group, self._rl.replay.claimed_by(step) or ())
        entries = chain(*claimed, ledger.unclaimed())
        return {entry.prompt: entry.group for entry in entries}

    async def _drop(self, step: int, numbers: set[int] | None) -> None:
        """Drop the groups of these replaced prompts, and of steps that the trainer skipped."""
        if numbers is not None and self._rl.replay.claimed_by(step) is not None:
            raise ValueError(
                f"Step {step} was already played with other prompts, and each step has one batch. "
                "For an evaluation or a second batch, use quiesce.rollouts.Runner."
            )
        groups = self._groups(step)
        numbers = groups.keys() & (numbers or set())
        if numbers:
            _log.warning(
                "Step %d has other prompts than before, so the rollouts of %d prompts are dropped. "
                "Check that the trainer was resumed with the same data, seed and batch size.",
                step,
                len(numbers),
            )
        for number, group in groups.items():
            # A restore can also bring back steps that the trainer then skips (R12).
            passed_over = not self._loader.has(number) and group in self._rl.replay.buffered
            if number in numbers or passed_over:
                await self._rl.drop(group, OTHER_PROMPTS)

    async def skip_to(self, step: int) -> None:
        """Drop the restored groups that the trainer's checkpoint of `step` already contains."""
        self._loader.forget(step)
        for prompt, group in self._groups(step).items():
            if not self._loader.has(prompt):
                await self._rl.drop(group, OTHER_PROMPTS)

    async def saved(self, step: int) -> None:
        await self._rl.commit(step, partial(asyncio.sleep, 0))  # The checkpoint is on disk.
        self._loader.forget(step)
