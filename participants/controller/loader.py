"""Loaders, which choose the next prompt and can save and restore their position.

A saved position holds a fingerprint of the data set, made from a sample of its rows.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from itertools import count
from typing import Any, Literal, Protocol, get_args

from attrs import evolve, field, fields_dict, frozen

from quiesce.participants.controller.bookkeeping import SplitRecord
from quiesce.participants.controller.training_rows import digest
from quiesce.participants.gym.protocol.merge import join_names
from quiesce.storage.journal.values import EncodedTask, encode_task, plain_task
from quiesce.util import strict
from quiesce.util.json_values import to_builtins
from quiesce.util.logs import logger

_log = logger("quiesce.controller")


# Snapshots hold digests of the sample, so changing this number would invalidate them all.
SAMPLE_ROWS = 100

IfOther = Literal["raise", "start", "continue"]


def column_digests(rows: Sequence[Any]) -> dict[str, str]:
    """Return a digest of each column, over rows spread evenly from the first to the last.

    The rows are read twice. A column that differs between the reads, such as a random one, is
    omitted because it does not identify the data set.
    """
    sample = sorted({n * (len(rows) - 1) // (SAMPLE_ROWS - 1) for n in range(SAMPLE_ROWS)})
    try:
        first, second = _digests(rows, sample), _digests(rows, sample)
    except Exception as error:  # noqa: BLE001  An unreadable row should fail only its own group.
        _log.warning(
            "Could not read a row of the data set (%r), so a restore can recognize the data set "
            "only by its length. Give it a name with ListLoader(..., name=...).",
            error,
        )
        return {}
    return dict(sorted(first.items() & second.items()))


def _changed_columns(saved: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Return the names of the columns that differ, given the saved and current column digests.

    Only adding columns, or only removing columns, does not count as a change.
    """
    lost, gained = saved.items() - now.items(), now.items() - saved.items()
    return sorted({column for column, _ in lost | gained}) if lost and gained else []


def _digests(rows: Sequence[Any], sample: Sequence[int]) -> dict[str, str]:
    """Return a digest of each column, over the rows whose indexes are in `sample`."""
    cells = defaultdict[str, dict[int, str]](dict)
    for index in sample:
        # A non-JSON value counts as missing, because its `repr` may differ between processes.
        text = json.dumps(to_builtins(rows[index]), skipkeys=True, default=lambda _: None)
        row = json.loads(text, parse_constant=lambda _: None)
        for column, value in row.items() if isinstance(row, dict) else [("", row)]:
            if value is not None:
                cells[column][index] = digest(value)
    return {column: digest(column_cells) for column, column_cells in cells.items()}


class OtherDataSet(ValueError):
    """A saved position is intact, but belongs to another data set. The message says what to do."""


class Loader(Protocol):
    """Supplies prompts by integer index, so that a snapshot holds only their indexes."""

    @property
    def drawn(self) -> int:
        """How many prompts have been drawn, over all epochs and restores."""

    @property
    def exhausted(self) -> bool:
        """Whether the next `draw` would return None."""

    def draw(self) -> int | None:
        """Return the index of the next prompt, or None if there are no more."""

    def put_back(self, index: int) -> None:
        """Have this prompt drawn again before any new one."""

    def task(self, index: int) -> dict[str, Any]:
        """Return the prompt with this index, as the task that the agent loop gets."""

    def state_dict(self) -> dict[str, Any]:
        """Return the loader's position as JSON data."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the position from `state_dict`, or raise ValueError if it does not fit."""


@frozen
class ListPosition:
    """The saved position of a `ListLoader`.

    `length`, with either `name` or `columns`, identifies the data set.

    Attributes:
        ended: Whether the last epoch has ended.
        spare: The prompts that were put back, which are drawn first.
        columns: A digest of each column, over a sample of the rows.
    """

    length: int
    drawn: int = 0
    epoch: int = 0
    next: int = 0
    ended: bool = False
    spare: tuple[int, ...] = ()
    name: str | None = None
    columns: dict[str, str] = field(factory=dict)

    @classmethod
    def matches(cls, state: Mapping[str, Any]) -> bool:
        """Return whether a `ListLoader` saved this state, with or without `name` and `columns`."""
        return state.keys() | {"name", "columns"} == fields_dict(cls).keys()

    @classmethod
    def read(cls, state: Mapping[str, Any]) -> ListPosition:
        """Parse a saved position. Raise ValueError if it is invalid or outside of its list."""
        position = strict.read(cls, state, "the loader's position")
        if not all(0 <= index < position.length for index in (position.next, *position.spare)):
            raise ValueError(
                f"the loader's saved position is outside of its list of tasks ({position})"
            )
        return position


class ListLoader:
    """A `Loader` that draws the tasks of a list in order.

    Args:
        tasks: The tasks.
        epochs: How many times to go through them, or None for no limit.
        name: Identifies the data set and its order. Without it, a sample of the rows does.
        if_other: What a restore does if the snapshot was taken with another data set. "raise"
            refuses it. "start" begins at the first prompt, and drops the old data set's untrained
            groups. "continue" keeps the position, for the same prompts after an edit.
    """

    _if_other: IfOther = "raise"  # the default for a subclass with its own `__init__`

    def __init__(
        self,
        tasks: Sequence[Mapping[str, Any]],
        epochs: int | None = 1,
        *,
        name: str | None = None,
        if_other: IfOther = "raise",
    ) -> None:
        if len(tasks) == 0 or (epochs is not None and epochs < 1):
            raise ValueError(
                f"ListLoader needs at least one task and one epoch, but got {len(tasks)} tasks "
                f"and epochs={epochs}"
            )
        if not isinstance(name, str | None):
            raise ValueError(f"The name of a ListLoader must be a string, not {name!r}.")
        if if_other not in get_args(IfOther):
            raise ValueError(f"if_other must be one of {get_args(IfOther)}, not {if_other!r}.")
        self._tasks, self._epochs, self._if_other = tasks, epochs, if_other
        columns = column_digests(tasks) if name is None else {}
        self._position = ListPosition(len(tasks), name=name, columns=columns)

    @property
    def drawn(self) -> int:
        """How many prompts have been drawn, over all epochs and restores."""
        return self._position.drawn

    @property
    def exhausted(self) -> bool:
        """Whether the next `draw` would return None."""
        return self._position.ended and not self._position.spare

    def draw(self) -> int | None:
        """Return the index of the next prompt, or None if there are no more."""
        position = self._position
        if position.spare:
            self._position = evolve(position, drawn=position.drawn + 1, spare=position.spare[1:])
            return position.spare[0]
        if position.ended:
            return None
        epoch, following = position.epoch, position.next + 1
        if following == position.length:
            epoch, following = epoch + 1, 0
        ended = self._ends_at(epoch)
        self._position = evolve(
            position, drawn=position.drawn + 1, epoch=epoch, next=following, ended=ended
        )
        return position.next

    def put_back(self, index: int) -> None:
        """Have this prompt drawn again before any new one."""
        self.task(index)
        self._position = evolve(self._position, spare=(*self._position.spare, int(index)))

    def task(self, index: int) -> dict[str, Any]:
        """Return a shallow copy of the task at this index, or raise ValueError if there is none."""
        if not 0 <= index < self._position.length:
            raise ValueError(
                f"prompt index {index} is out of range, because the loader has "
                f"{self._position.length} tasks"
            )
        return dict(self._tasks[index])

    def state_dict(self) -> dict[str, Any]:
        """Return the loader's position as JSON data."""
        state: dict[str, Any] = strict.write(self._position)
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the position from `state_dict`, applying `if_other` if the data set differs."""
        position = ListPosition.read(state)
        if difference := self._difference(position):
            _log.warning(
                "The snapshot was taken with another data set (%s). The restore continues with "
                "the new data set, because if_other=%r.",
                difference,
                self._if_other,
            )
            if self._if_other == "start":
                position = ListPosition(self._position.length, position.drawn)
        ended = position.ended and self._ends_at(
            position.epoch
        )  # The job may have more epochs now.
        self._position = evolve(
            position, ended=ended, name=self._position.name, columns=self._position.columns
        )

    def _ends_at(self, epoch: int) -> bool:
        """Return whether this epoch, counted from 0, is past the last one."""
        return self._epochs is not None and bool(epoch >= self._epochs)

    def _difference(self, position: ListPosition) -> str:
        """Describe how the data set of a saved position differs from this one, or return "".

        Raises:
            OtherDataSet: They differ, and `if_other` does not allow that difference.
        """
        here, ways = self._position, {"start": "to begin this one at its first prompt"}
        if position.length != here.length:
            found = f"it had {position.length} prompts, and this list has {here.length}"
        else:
            found = self._other_content(position)
            ways["continue"] = "to keep the position if you only edited the prompts"
        if found and self._if_other not in ways:
            choices = ", or ".join(f'if_other="{way}" {what}' for way, what in ways.items())
            raise OtherDataSet(
                f"the snapshot was taken with another data set ({found}). Start with the same "
                f"data set in the same order, or give ListLoader {choices}"
            )
        return found

    def _other_content(self, position: ListPosition) -> str:
        """Describe how the saved data set's name or content differs from this one, or return ""."""
        name, columns = self._position.name, self._position.columns
        if position.name is not None:
            return (
                "" if position.name == name else f"its name was {position.name!r}, and is {name!r}"
            )
        # The data set got its name after the snapshot, so compare the content.
        if name is not None and position.columns:
            columns = column_digests(self._tasks)
        changed = _changed_columns(position.columns, columns)
        return (
            f"values or their order differ in {join_names(map(repr, changed))}" if changed else ""
        )


def switches_data_set(loader: Loader, state: Mapping[str, Any] | None) -> bool:
    """Return whether loading this state switches data sets, which voids earlier prompt indexes."""
    if not isinstance(loader, ListLoader) or state is None or loader._if_other != "start":
        return False
    # A subclass may have added keys.
    ours = {key: state[key] for key in fields_dict(ListPosition) if key in state}
    return bool(loader._difference(ListPosition.read(ours)))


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
        for key, number in zip(self.digests, self.numbers, strict=True):
            known[key].append(number)
        if known.keys().isdisjoint(digests):
            return StepPrompts(first, digests)
        new = count(first)
        numbers = (known[key].pop(0) if known[key] else next(new) for key in digests)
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


def _task_digests(tasks: Sequence[Mapping[str, Any]]) -> tuple[str, ...]:
    """Return a digest of each task's content."""
    return tuple(map(_task_digest, tasks))


def _task_digest(task: Mapping[str, Any]) -> str:
    try:
        return digest(task)
    except (TypeError, ValueError):
        return digest(plain_task(task))


class StepLoader:
    """A `Loader` for a trainer that chooses its own prompts. It numbers them as they arrive.

    After a restore, the trainer repeats the same steps, normally with the same prompts. A prompt
    whose group was dropped is drawn again.
    """

    def __init__(self) -> None:
        self._position = StepPosition()
        self._tasks: dict[int, Mapping[str, Any]] = {}  # of the current step, by prompt number
        self._to_draw: list[int] = []

    def outdated(self, step: int, tasks: Sequence[Mapping[str, Any]]) -> set[int] | None:
        """Return the prompt numbers that become obsolete if `step` is rerun with `tasks`.

        The result is None if the step is new, or if its tasks have not changed.
        """
        recorded = self._position.steps.get(str(step))
        if recorded is None or recorded.digests == (digests := _task_digests(tasks)):
            return None
        return set(recorded.numbers) - set(recorded.replaced_by(digests, self.drawn).numbers)

    def set_tasks(
        self, step: int, tasks: Sequence[Mapping[str, Any]], drawn: Container[int]
    ) -> Sequence[int]:
        """Set a step's tasks, and return their numbers. Unchanged tasks keep their numbers.

        `drawn` holds the prompts that already have a group. The others are queued for `draw`.
        """
        recorded = self._position.steps.get(str(step), StepPrompts(self.drawn, ()))
        prompts = recorded.replaced_by(_task_digests(tasks), self.drawn)
        self._position.steps[str(step)] = prompts
        numbers = prompts.numbers
        # Copy them, because the trainer may edit its tasks before the last sibling has started.
        self._tasks = {n: encode_task(task) for n, task in zip(numbers, tasks, strict=True)}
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
        return EncodedTask(self._tasks[index])

    def state_dict(self) -> dict[str, Any]:
        """Return the loader's position as JSON data."""
        state: dict[str, Any] = strict.write(self._position)
        return state

    def records(self) -> SplitRecord:
        """Return `[state_dict()]` in the form in which a save writes only the new steps."""
        return SplitRecord({"drawn": self.drawn}, "steps", self._position.steps)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the position from `state_dict`. The tasks must then be set again."""
        self._position = strict.read(StepPosition, state, "the loader's position")
        self._tasks, self._to_draw = {}, []
