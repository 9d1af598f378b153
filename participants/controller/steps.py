"""Rollouts for a synchronous trainer, which submits one step's prompts and waits for the rows."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Container, Mapping, Sequence
from functools import partial
from itertools import chain, count
from pathlib import Path
from typing import Any

from attrs import field, frozen

from quiesce.fsm.ports import strict
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.pause_block import enclosing_pause
from quiesce.participants.controller import training_rows
from quiesce.participants.controller.bookkeeping import SplitRecord
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.dispatch import GymCalls
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.controller.restoring import GAVE_UP, OTHER_PROMPTS, RESTORED
from quiesce.participants.data_plane.plane import Barrier, DataPlane
from quiesce.participants.gym.protocol.branching import NOT_FORKABLE
from quiesce.storage.journal.tagged_values import task_as_json

_log = logger("quiesce.controller")
Task = Mapping[str, Any]


@frozen
class StepPrompts:
    """The prompts that the trainer submitted for one step.

    Attributes:
        first: The number of the first prompt.
        digests: A digest of each prompt.
        renumbered: The number of each prompt, if the step has kept some from an earlier batch.
    """

    first: int
    digests: tuple[str, ...]
    renumbered: tuple[int, ...] = ()

    @property
    def numbers(self) -> Sequence[int]:
        return self.renumbered or range(self.first, self.first + len(self.digests))

    def replaced_by(self, digests: tuple[str, ...], first: int) -> StepPrompts:
        """Return another batch for this step, in which the same tasks have the same numbers."""
        if digests == self.digests:
            return self
        known = defaultdict[str, list[int]](list)
        for digest, number in zip(self.digests, self.numbers, strict=True):
            known[digest].append(number)
        if known.keys().isdisjoint(digests):
            return StepPrompts(first, digests)
        new = count(first)
        numbers = (known[digest].pop(0) if known[digest] else next(new) for digest in digests)
        return StepPrompts(first, digests, tuple(numbers))


@frozen
class StepPosition:
    """The saved state of a `StepLoader`.

    Attributes:
        steps: The steps that no trainer checkpoint contains yet, keyed by the step as a decimal
            string.
    """

    drawn: int = 0
    steps: dict[str, StepPrompts] = field(factory=dict)


def _digests(tasks: Sequence[Task]) -> tuple[str, ...]:
    """Return a digest of each task's content."""
    return tuple(map(_digest, tasks))


def _digest(task: Task) -> str:
    try:
        return training_rows.digest(task)
    except (TypeError, ValueError):
        return training_rows.digest(task_as_json(task))


class StepLoader:
    """A `Loader` for a trainer that chooses its own prompts. It numbers them as they arrive.

    After a restore, the trainer repeats the same steps, normally with the same prompts. A prompt
    whose group was dropped is drawn again.
    """

    def __init__(self) -> None:
        self._position = StepPosition()
        self._tasks: dict[int, Task] = {}  # of the trainer's current step, by prompt number
        self._to_draw: list[int] = []

    def outdated(self, step: int, tasks: Sequence[Task]) -> set[int] | None:
        """Return the prompt numbers that become obsolete if `step` is rerun with `tasks`.

        The result is None if the step is new, or if its tasks have not changed.
        """
        recorded = self._position.steps.get(str(step))
        if recorded is None or recorded.digests == (digests := _digests(tasks)):
            return None
        return set(recorded.numbers) - set(recorded.replaced_by(digests, self.drawn).numbers)

    def set_tasks(self, step: int, tasks: Sequence[Task], drawn: Container[int]) -> Sequence[int]:
        """Set a step's tasks, and return their numbers. Unchanged tasks keep their numbers.

        `drawn` holds the prompts that already have a group. The others are queued for `draw`.
        """
        recorded = self._position.steps.get(str(step), StepPrompts(self.drawn, ()))
        prompts = recorded.replaced_by(_digests(tasks), self.drawn)
        self._position.steps[str(step)] = prompts
        numbers = prompts.numbers
        # Copy them, because the trainer may edit its tasks before the last sibling has started.
        self._tasks = {n: task_as_json(task) for n, task in zip(numbers, tasks, strict=True)}
        self._to_draw = [number for number in numbers if number not in drawn]
        return numbers

    def has(self, number: int) -> bool:
        """Return whether prompt `number` is in a step that the trainer has yet to checkpoint."""
        steps = self._position.steps.values()
        return any(number in prompts.numbers for prompts in steps)

    def describe(self, number: int) -> str:
        """Name a prompt by its position in the list that the trainer has passed."""
        for step, prompts in self._position.steps.items():
            if number in prompts.numbers:
                return f"task {prompts.numbers.index(number)} of step {step}"
        return f"prompt {number}"

    def forget(self, step: int) -> None:
        """Forget the prompts of all steps through `step`, which the trainer has checkpointed."""
        steps = {
            name: prompts for name, prompts in self._position.steps.items() if int(name) > step
        }
        self._position = StepPosition(self.drawn, steps)

    # -- Loader --------------------------------------------------------------------------------

    @property
    def drawn(self) -> int:
        """How many prompts have been drawn, over all steps."""
        return self._position.drawn

    @property
    def exhausted(self) -> bool:
        """Whether all prompts of the current step have been drawn."""
        return not self._to_draw

    def draw(self) -> int | None:
        """Return the number of the current step's next prompt, or None if none is left."""
        if self.exhausted:
            return None
        self._position = StepPosition(self.drawn + 1, self._position.steps)
        return self._to_draw.pop(0)

    def put_back(self, index: int) -> None:
        """Raise ValueError, because only the trainer decides which prompts are repeated."""
        raise ValueError(
            f"Cannot return prompt {index} to the loader, because the trainer chooses each step's "
            "prompts. Pass it to play() again in a later step."
        )

    def task(self, index: int) -> dict[str, Any]:
        """Return a copy of the current step's task with this prompt number."""
        return dict(self._tasks[index])

    def state_dict(self) -> dict[str, Any]:
        """Return the loader's position as JSON data."""
        state: dict[str, Any] = strict.write(self._position)
        return state

    def _records(self) -> SplitRecord:
        """Return `[state_dict()]` in the form in which a save writes only the new steps."""
        return SplitRecord({"drawn": self.drawn}, "steps", self._position.steps)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the position from `state_dict`. The tasks must then be set again."""
        self._position = strict.read(StepPosition, state, "the loader's position")
        self._tasks, self._to_draw = {}, []


class _StepController(RlController):
    """The controller behind `StepRollouts`, which does not allow forks."""

    async def fork(self, *_: Any, **__: Any) -> str:
        """Raise `Refused`, because a step has exactly one group for each task."""
        raise Refused(
            NOT_FORKABLE,
            "StepRollouts cannot add a forked group to a step. Fork with a Runner instead.",
        )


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

    _controller_class: Callable[..., RlController] = _StepController
    _pump_class: type[RolloutPump] = RolloutPump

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
        self._loader = StepLoader()
        self.rl: RlController = self._controller_class(
            plane,
            barrier,
            gym,
            self._loader,
            group_size=group_size,
            max_start_overs=max_start_overs,
            max_masked=max_masked,
            max_outages=max_outages,
            keep_rollouts=keep_rollouts,
        )
        self.rl._describe_prompt = self._loader.describe
        self.rl._loader_records = self._loader._records
        self._pump = self._pump_class(self.rl, concurrency=concurrency, max_open_groups=1)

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
            ValueError: The step already has another batch, or a task is not JSON. Nothing has
                changed.
            Refused: A rollout started over too often, or its result cannot be sent. The code is
                `gave_up`.
        """
        names = await self._play(step, tasks)
        rows = await (self.rl.rows(step, arrays=True) if arrays else self.rl.rows(step))
        return [rows[name] for name in names]

    async def _play(self, step: int, tasks: Sequence[Task]) -> list[str]:
        """Run and claim a step's rollouts. Return their ids, in the order of the tasks."""
        if enclosing_pause() is not None:
            _log.warning(
                "Step %d waits until the paused() block has ended. To evaluate inside the block, "
                "use quiesce.rollouts.Runner.", step,
            )  # fmt: skip
        for number, task in enumerate(tasks):
            task_as_json(task, f"task {number} of step {step} is not JSON")
        await self._drop(step, self._loader.outdated(step, tasks))
        self.rl.losses.step_requested(step)
        async with self.rl.mutation("draw") as permit:  # Draw all of the step's prompts or none.
            if self._loader.drawn == 0:
                self.rl.ledger.begin(permit, step - 1)
            numbers = self._loader.set_tasks(step, tasks, self._groups(step))
            while await self.rl.draw() is not None:
                pass
        by_prompt, incarnation = self._groups(step), self.rl.incarnation
        groups = [by_prompt[number] for number in numbers]
        await self._pump.run(groups)
        if await self.rl.claim(step, groups) is None:
            if incarnation != self.rl.incarnation:
                raise Refused(
                    RESTORED, f"The job was restored during step {step}. Play the step again."
                )
            why = self._pump.last_refusal or "a rollout started over too often (see the log)"
            raise Refused(
                GAVE_UP,
                f"step {step}: {why}\nPlay the step again after fixing that, or without that "
                "task. Finished rollouts are not repeated.",
            )
        return [entry.rollout_id for group in groups for entry in self.rl.ledger.group(group)]

    def _groups(self, step: int) -> dict[int, str]:
        """Return, by prompt, the groups that this step has claimed or that no step has yet."""
        ledger = self.rl.ledger
        claimed = map(ledger.group, self.rl.replay.claimed_by(step) or ())
        entries = chain(*claimed, ledger.unclaimed())
        return {entry.prompt: entry.group for entry in entries}

    async def _drop(self, step: int, numbers: set[int] | None) -> None:
        """Drop the groups of these replaced prompts, and of steps that the trainer skipped."""
        if numbers is not None and self.rl.replay.claimed_by(step) is not None:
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
            passed_over = not self._loader.has(number) and group in self.rl.replay.buffered
            if number in numbers or passed_over:
                await self.rl.drop(group, OTHER_PROMPTS)

    async def saved(self, step: int) -> None:
        """Report that the trainer's checkpoint of this step is on disk, and drop the rows up to it.

        Call it inside `Engine.exclusive`, and set the anchor (the checkpoint that snapshots belong
        to) to the same step before that block ends.
        """
        await self.rl.commit(step, partial(asyncio.sleep, 0))  # The checkpoint is already written.
        self._loader.forget(step)
