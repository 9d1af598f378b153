"""The tasks of a run: read from the user's file as they are needed, and logged when they start.

The log is what a later start compares the file with, and where unfinished tasks are read from.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from quiesce.batch.line_file import LineFile
from quiesce.batch.task_files import Task, TaskFile, TaskFileError
from quiesce.jobs.errors import JobError
from quiesce.participants.gym.protocol.merge import join_names

FILE = "started.jsonl"


def line_of(task: Task) -> bytes:
    """Encode a task's fields as one line of JSON."""
    return msgspec.json.encode(task.fields) + b"\n"


class TaskLog:
    """Hands out the tasks of `quiesce run`, and logs each one that has started.

    It is the run's `Loader`. A prompt's index is the position of its task in the file.

    Which tasks are left follows from the results, and not from a snapshot, which may be older.

    Attributes:
        error: What has stopped the reading of the file, if anything has.
    """

    def __init__(self, tasks: TaskFile, folder: Path) -> None:
        self._tasks, self.drawn = tasks, 0
        self._unread: Iterator[Task] = iter(())
        self._next: Task | None = None
        self._started = 0
        self._locations: dict[int, tuple[int, int]] = {}  # offset and size of each unfinished task
        self._to_repeat: dict[int, None] = {}  # unfinished tasks that have no group
        self.error: TaskFileError | None = None
        self._log = LineFile(folder / FILE)

    def open(self, finished: Collection[int], at_least: int) -> None:
        """Check that started tasks are unchanged in the task file, and go to the first new one.

        Args:
            finished: The indexes of the tasks that have results.
            at_least: The number of tasks known to have started, even if a power loss has shortened
                the log.

        Raises:
            JobError: A task that has started is no longer the same.
            TaskFileError: The file cannot be read.
        """
        self._log.open()
        self._unread, offset = iter(self._tasks), 0
        for line in self._log.lines():
            self._compare(next(self._unread, None), line)
            if self._started not in finished:
                self._locations[self._started] = offset, len(line)
            self._started, offset = self._started + 1, offset + len(line)
        self._next = next(self._unread, None)
        while self._started < at_least:
            if self._next is None:
                self._compare(None, b"")
            if (index := self._start_next()) in finished:
                del self._locations[index]
        self._to_repeat = dict.fromkeys(self._locations)

    def close(self) -> None:
        self._log.close()

    def mark_in_progress(self, indexes: Iterable[int]) -> None:
        """Mark these tasks as in progress, because a restore has brought back their rollouts."""
        for index in indexes:
            self._to_repeat.pop(index, None)

    def finish(self, index: int) -> None:
        """Forget where a finished task is stored in the log, to free memory."""
        self._locations.pop(index, None)

    @property
    def exhausted(self) -> bool:
        """Whether no task is left to draw."""
        return not self._to_repeat and self._next is None

    def draw(self) -> int | None:
        """Return the next task's index, or None if none is left. Requeued tasks come first."""
        if self.exhausted:
            return None
        index = next(iter(self._to_repeat)) if self._to_repeat else self._start_next()
        self._to_repeat.pop(index, None)
        self.drawn += 1
        return index

    def put_back(self, index: int) -> None:
        """Queue a task to be drawn again."""
        self._to_repeat[index] = None

    def task(self, index: int) -> dict[str, Any]:
        """Read the fields of a started, unfinished task from the log."""
        task: dict[str, Any] = json.loads(self._log.read(*self._locations[index]))
        return task

    def state_dict(self) -> dict[str, Any]:
        """Return the state to save in a snapshot, which is the number of tasks drawn."""
        return {"task_file_drawn": self.drawn}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the number of tasks drawn from a snapshot. Raises ValueError if it is invalid."""
        if type(drawn := state.get("task_file_drawn")) is not int:
            raise ValueError(f"the saved number of drawn tasks must be an integer, not {drawn!r}")
        self.drawn = drawn

    def _start_next(self) -> int:
        """Append the file's next task to the log of started tasks, and return its index."""
        assert self._next is not None
        index, line = self._started, line_of(self._next)
        self._locations[index] = self._log.append(line), len(line)
        self._started += 1
        try:
            self._next = next(self._unread, None)
        except TaskFileError as error:
            self._next, self.error = None, error
        return index

    def _compare(self, task: Task | None, logged: bytes) -> None:
        """Raise JobError if a task is missing or has changed since it was logged as started."""
        name = os.fspath(self._tasks.path)
        if task is None:
            problem = f"{name} has only {self._started} tasks, but more have started."
        elif line_of(task) == logged:
            return
        else:
            before, now = json.loads(logged), task.fields
            changed = [key for key in before | now if _text(before, key) != _text(now, key)]
            if not changed:
                return  # only the order of its fields differs
            key = changed[0]
            problem = (
                f"{name}, {task.where}: task {self._started} has changed since it started, in "
                f"{join_names(map(repr, changed))}. It had {_text(before, key):.80}, and now has "
                f"{_text(now, key):.80}."
            )
        raise JobError(
            f"{problem} Tasks may only be appended. Undo the change, or use another --out. "
            f"{self._log.path} has the tasks as they were."
        )


def _text(fields: Mapping[str, Any], key: str) -> str:
    """Format one field of a task as JSON for an error message, or say that it is missing."""
    return json.dumps(fields[key], sort_keys=True) if key in fields else "no such field"
