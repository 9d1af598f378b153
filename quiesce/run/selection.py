"""Which tasks of a file a run plays, and in which order. A task's index is always its position."""

from __future__ import annotations

import contextlib
import hashlib
import heapq
import json
import math
import re
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import islice
from typing import Any

import msgspec
from attrs import evolve, frozen

from quiesce.run.task_files import Task, TaskFile, TaskFileError
from quiesce.run.task_files.overview import TaskOverview
from quiesce.storage.journal.tagged_values import TAG
from quiesce.storage.journal.values import decode_task, encode_task

NAME_FIELDS = ("name", "id", "task_id", "instance_id")
_INDEXES = re.compile(r"([0-9]+)(-([0-9]*))?")


def line_of(task: Task) -> bytes:
    """Encode a task's fields as one line of JSON."""
    with contextlib.suppress(TypeError, ValueError):  # Most tasks are JSON, and this is faster.
        line = msgspec.json.encode(task.fields)
        if TAG.encode() not in line and msgspec.json.decode(line) == task.fields:
            return line + b"\n"
    return msgspec.json.encode(encode_task(task.fields)) + b"\n"


@frozen
class TaskSelection:
    """The options that choose tasks. They apply in the order of these attributes.

    Attributes:
        only: Indexes, ranges such as "10-19" or "10-", and names, in which `*` matches any text.
        seed: The seed of a random order, which depends on nothing else but the tasks' indexes.
        limit: The most tasks to choose. A higher limit chooses the same ones first.
    """

    only: tuple[str, ...] = ()
    seed: int | None = None
    limit: int | None = None

    @property
    def is_everything(self) -> bool:
        return self == TaskSelection()

    def first(self, count: int) -> TaskSelection:
        return evolve(self, limit=min(count, self.limit or count))

    def choose(self, tasks: TaskFile) -> ChosenTasks:
        """Read as much of the file as is needed, and return the chosen tasks.

        Raises:
            TaskFileError: The file cannot be read, or an item of `only` matches no task.
        """
        matching = self._matching(tasks)
        if self.seed is None:
            return ChosenTasks(tasks, list(islice(matching, self.limit)))
        order = heapq.nsmallest(self.limit or sys.maxsize, matching, key=self._rank)
        return ChosenTasks(tasks, order)

    def read(self, tasks: TaskFile) -> dict[int, dict[str, Any]]:
        """Return the fields of the chosen tasks by index, in their order. Raises TaskFileError."""
        with contextlib.closing(self.choose(tasks)) as chosen:
            return {index: decode_task(json.loads(line)) for index, line in chosen.lines()}

    def _rank(self, index: int) -> bytes:
        # Unlike `random.shuffle`, a hash gives the same order in every release of Python.
        return hashlib.sha256(f"{self.seed} {index}".encode()).digest()[:8]

    def _matching(self, tasks: TaskFile) -> Iterator[int]:
        """Yield the indexes of the tasks that `only` allows."""
        patterns = [_Pattern.of(text) for text in self.only]
        unmatched = dict.fromkeys(patterns)
        last = max((pattern.last for pattern in patterns), default=math.inf)
        for index, task in enumerate(tasks):
            matched = [pattern for pattern in patterns if pattern.matches(index, task)]
            for pattern in matched:
                unmatched.pop(pattern, None)
            if matched or not patterns:
                yield index
            if index >= last:
                break
        for pattern in unmatched:
            raise TaskFileError(
                f"{tasks.path}: No task matches --only {pattern.text}. "
                f"{pattern.advice(index, task)}"
            )


@frozen
class _Pattern:
    """One item of --only. It has a `first` index unless it is a name."""

    text: str
    first: int | None = None
    last: float = math.inf

    @classmethod
    def of(cls, text: str) -> _Pattern:
        if (found := _INDEXES.fullmatch(text)) is None:
            return cls(text)
        last = found[3] if found[2] else found[1]
        return cls(text, int(found[1]), int(last) if last else math.inf)

    def matches(self, index: int, task: Task) -> bool:
        if self.first is not None:
            return self.first <= index <= self.last
        # The name of a Harbor task in a subfolder is a path.
        paths = names_of(task.fields)
        names = (part for path in paths for part in (path, path.rpartition("/")[2]))
        return any(name == self.text or fnmatchcase(name, self.text) for name in names)

    def advice(self, index: int, task: Task) -> str:
        """Say what would match, given the last task that was read."""
        if self.first is not None and self.first > self.last:
            return "Write a range from its lower index to its higher one."
        if self.first is not None:
            return f"The tasks have the indexes 0 to {index}."
        if names := names_of(task.fields):
            return f"A name looks like {names[0]!r:.80}, and * matches any text."
        return f"The tasks have none of the fields {', '.join(NAME_FIELDS)}, so give an index."


def names_of(fields: Mapping[str, Any]) -> list[str]:
    """Return the values of the fields that identify a task."""
    values = map(fields.get, NAME_FIELDS)
    return [str(value) for value in values if isinstance(value, str | int)]


class ChosenTasks:
    """Some tasks of a file. They are copied to a temporary file, to be read in any order."""

    def __init__(self, tasks: Iterable[Task], order: Sequence[int]) -> None:
        self._file = tempfile.TemporaryFile()  # noqa: SIM115  `close` closes it.
        self._offsets = dict.fromkeys(order, -1)
        self.overview = TaskOverview()
        for index, task in enumerate(islice(tasks, max(order) + 1)):
            if index in self._offsets:
                self._offsets[index] = self._file.tell()
                self._file.write(line_of(task))
                self.overview.add(task.fields)

    def __len__(self) -> int:
        return len(self._offsets)

    def __iter__(self) -> Iterator[int]:
        return iter(self._offsets)

    def __contains__(self, index: object) -> bool:
        return index in self._offsets

    def lines(self) -> Iterator[tuple[int, bytes]]:
        """Yield each task's index and its line of JSON, in the chosen order."""
        for index, offset in self._offsets.items():
            if offset >= 0:  # The file may have been shortened meanwhile.
                self._file.seek(offset)
                yield index, self._file.readline()

    def close(self) -> None:
        self._file.close()
