"""Reads tasks from whatever a trainer gives: a list, a table, an iterable or a sampler."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any

from attrs import field, frozen

from quiesce.participants.controller.steps import Task
from quiesce.storage.journal.tagged_values import state_as_json, untagged
from quiesce.util.logs import logger

log = logger("quiesce.job")
END: Any = object()


@frozen
class SamplerState:
    """A sampler's place.

    Attributes:
        count: How many items had been read from it, over all epochs.
        state: Its `state_dict()`, as JSON text.
    """

    count: int
    epoch: int
    state: str = field(repr=False)


def is_list(tasks: object) -> bool:
    """Return whether a data set is read by index. torch's `IterableDataset` only seems to be."""
    is_iterable_only = any(kind.__name__ == "IterableDataset" for kind in type(tasks).__mro__)
    return hasattr(tasks, "__len__") and hasattr(tasks, "__getitem__") and not is_iterable_only


def task_list(tasks: Iterable[Task]) -> list[Task]:
    """Return the tasks as a list. Raises ValueError unless they are one or more dicts."""
    listed = _rows_of(tasks) if isinstance(tasks, Mapping | str) else list(tasks)
    if not listed or not all(hasattr(task, "keys") for task in listed):
        raise ValueError(f"tasks must be a list of one or more dicts, not {tasks!r:.80}.")
    return listed


def _rows_of(columns: Any) -> list[Task]:
    """Return the rows of a dict of equally long columns, such as a slice of a data set, or none.

    A single column could as well be one task, such as `{"messages": [...]}`.
    """
    if isinstance(columns, str) or len(columns) < 2:
        return []
    if any(isinstance(one, str | bytes | Mapping) for one in columns.values()):
        return []
    try:
        rows = zip(*columns.values(), strict=True)
        return [dict(zip(columns, row, strict=True)) for row in rows]
    except (TypeError, ValueError):
        return []


class TaskReader:
    """Iterates over the tasks once for each epoch.

    Attributes:
        count: How many items it has read.
        has_state: Whether the tasks come from a sampler, which can save and load its state.
    """

    def __init__(self, tasks: Iterable[Task], epochs: int | None) -> None:
        if isinstance(tasks, Mapping | str) or not isinstance(tasks, Iterable):
            raise ValueError(f"tasks must be a list or an iterable of dicts, not {tasks!r:.80}.")
        if getattr(tasks, "batch_sampler", None) is not None:
            raise ValueError("tasks yields batches. Give its DataLoader batch_size=None.")
        # The state of Hugging Face's data sets lacks their shuffle buffer, and so would lose tasks.
        is_lossy = type(tasks).__module__.startswith("datasets.")
        self.has_state = hasattr(tasks, "state_dict") and not is_lossy
        if self.has_state and not hasattr(tasks, "load_state_dict"):
            raise ValueError("tasks has a state_dict(), so give it a load_state_dict() too.")
        if epochs != 1 and isinstance(tasks, Iterator) and not self.has_state:
            raise ValueError(
                f"tasks can be read only once, so epochs cannot be {epochs}. Repeat the epochs in "
                "your generator, or pass an object whose __iter__ begins again."
            )
        self.count = 0
        self._tasks: Any = tasks
        self._epochs = epochs
        self._epoch = 0
        self._iterator: Iterator[Any] | None = None
        self._epoch_began_at: int | None = 0  # None if it began before a restart
        self._has_run_dry = False

    @property
    def has_ended(self) -> bool:
        return self._has_run_dry or (self._epochs is not None and self._epoch >= self._epochs)

    def read(self) -> Any:
        """Return the next item, or `END`."""
        while not self.has_ended:
            if self._iterator is None:
                self._iterator = iter(self._tasks)
            if (item := next(self._iterator, END)) is not END:
                self.count += 1
                return item
            self._end_epoch()
        return END

    def unread(self, item: Any) -> None:
        """Have the last item read again."""
        self._iterator = chain([item], self._iterator or ())
        self.count -= 1

    def state(self) -> SamplerState:
        """Return the sampler's state. Raises `BadValue` if it cannot be saved."""
        state = state_as_json(self._tasks.state_dict(), "tasks.state_dict()")
        return SamplerState(self.count, self._epoch, json.dumps(state))

    def go_to(self, saved: SamplerState) -> None:
        """Load a sampler's state."""
        self._set_epoch(saved.epoch)
        self._tasks.load_state_dict(untagged(json.loads(saved.state)))
        self.count = saved.count
        self._iterator = None
        self._has_run_dry = False
        self._epoch_began_at = None if saved.count else 0

    def _set_epoch(self, epoch: int) -> None:
        is_changed = epoch != self._epoch
        self._epoch = epoch
        # The data sets of Hugging Face and the samplers of torch shuffle by this number.
        if is_changed and hasattr(self._tasks, "set_epoch"):
            self._tasks.set_epoch(epoch)

    def _end_epoch(self) -> None:
        if self.count == 0:
            raise ValueError("tasks has not yielded any task. Pass a new, unread iterable.")
        if self.count == self._epoch_began_at:
            self._has_run_dry = True
            log.warning(
                "The stream ends early, because `tasks` has no task in epoch %d. Its __iter__ must "
                "begin again after an epoch.",
                self._epoch + 1,
            )
        self._set_epoch(self._epoch + 1)
        self._epoch_began_at = self.count
        self._iterator = None
