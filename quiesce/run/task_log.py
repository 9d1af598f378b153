"""The tasks of a run: read from the user's file as they are needed, and logged when they start.

The log is what a later start compares the file with, and where unfinished tasks are read from.
A line is `[index, object, checksum]`, so that damage is not taken for a change of the file.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

from quiesce.jobs.errors import JobError
from quiesce.participants.gym.protocol.merge import join_names
from quiesce.run.results_file import IndexSet
from quiesce.run.selection import ChosenTasks, line_of
from quiesce.run.task_files import Task, TaskFile, TaskFileError
from quiesce.storage.disk.line_file import LineFile
from quiesce.storage.journal.values import EncodedTask, without_pickle
from quiesce.storage.upgrade.tasks import MisreadTasks, parse_unchecked
from quiesce.util.logs import logger

FILE = "started.jsonl"
_LINE = re.compile(rb"\[([0-9]+),(\{.*\}),[0-9]+\]\n")


class _Location(NamedTuple):
    """Where a task's object is in the log, and how many tasks had started before it."""

    offset: int
    size: int
    position: int


class TaskLog:
    """Hands out the tasks of `quiesce run`, and logs each one that has started.

    It is the run's `Loader`. A prompt's index is the position of its task in the file.

    Which tasks are left follows from the results, and not from a snapshot, which may be older.

    Attributes:
        error: What has stopped the reading of the file, if anything has.
        misread: The tasks that are handed out as they are read now, and not as they were logged.
    """

    def __init__(self, tasks: TaskFile, folder: Path) -> None:
        self._tasks = tasks
        self.drawn = 0
        self._unread: Iterator[tuple[int, bytes]] = iter(())
        self._next: tuple[int, bytes] | None = None
        self._started = 0
        self._first_unstarted = 0
        self._out_of_order: dict[int, _Location] = {}
        self._unfinished: dict[int, _Location] = {}
        self._to_repeat: dict[int, None] = {}  # unfinished tasks that have no group
        self.error: TaskFileError | None = None
        self.misread = MisreadTasks()
        self._log = LineFile(folder / FILE)

    def open(
        self, finished: Collection[int], begun: Collection[int], chosen: ChosenTasks | None = None
    ) -> None:
        """Check that started tasks are unchanged in the task file, and go to the first new one.

        Args:
            finished: The indexes of the tasks that have results.
            begun: The tasks whose earlier work would be lost. They are played even if not chosen.
            chosen: The tasks to play, if not all.

        Raises:
            JobError: A task that has started is no longer the same.
            TaskFileError: The file cannot be read.
        """
        _open_intact(self._log)
        tasks = enumerate(self._tasks)
        offset = 0
        for line in self._log.lines():
            index = self._note_line(line, offset)
            if index not in self._out_of_order:
                self._compare(index, _advance(tasks, index), _parse(line, index)[1])
            if index in finished:
                self.finish(index)
            offset += len(line)
        self._check_out_of_order(finished, begun)
        self._log.sync()

        self._to_repeat = {
            index: None
            for index in self._unfinished
            if chosen is None or index in chosen or index in begun
        }
        lines = chosen.lines() if chosen else ((index, line_of(task)) for index, task in tasks)
        self._unread = (pair for pair in lines if not self._has_started(pair[0]))
        self._next = next(self._unread, None)

    def _check_out_of_order(self, finished: Collection[int], begun: Collection[int]) -> None:
        """Compare the tasks that started out of order, and log those that a power loss cut."""
        unlogged = (index for index in chain(finished, begun) if not self._has_started(index))
        tasks = enumerate(self._tasks)
        for index in sorted({*self._out_of_order, *unlogged}):
            if (task := _advance(tasks, index)) is None:
                raise self._make_missing_error(index)
            if location := self._out_of_order.get(index):
                self._compare(index, task, self._read(location))
            else:
                self._start(index, line_of(task))
            if index in finished:
                self.finish(index)

    async def flush(self) -> None:
        """Wait until the drawn tasks are durable in the log."""
        await self._log.flush()

    def close(self) -> None:
        with contextlib.closing(self._log), contextlib.suppress(OSError):
            self._log.sync()

    def mark_in_progress(self, indexes: Iterable[int]) -> None:
        """Mark these tasks as in progress, because a restore has brought back their rollouts."""
        for index in indexes:
            self._to_repeat.pop(index, None)

    def finish(self, index: int) -> None:
        """Forget where a finished task is stored in the log, to free memory."""
        self._unfinished.pop(index, None)
        self.misread.finish(index)

    def position(self, index: int) -> int:
        """Return how many tasks had started before this unfinished one."""
        return self._unfinished[index].position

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
        self.misread.note_drawn(index)
        self.drawn += 1
        return index

    def put_back(self, index: int) -> None:
        """Queue a task to be drawn again."""
        self._to_repeat[index] = None

    def task(self, index: int) -> dict[str, Any]:
        """Read the fields of a started, unfinished task from the log."""
        task: dict[str, Any] = json.loads(self._read(self._unfinished[index]))
        return self.misread.unfinished.get(index) or EncodedTask(task)

    def state_dict(self) -> dict[str, Any]:
        """Return the state to save in a snapshot."""
        return {
            "task_file_drawn": self.drawn,
            "redrawn": [*map(list, self.misread.redrawn.items())],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state from a snapshot. Raises ValueError if it is invalid."""
        if type(drawn := state.get("task_file_drawn")) is not int:
            raise ValueError(f"the saved number of drawn tasks must be an integer, not {drawn!r}")
        self.drawn = drawn
        self.misread.redrawn = dict(state.get("redrawn", ()))

    def _has_started(self, index: int) -> bool:
        return index < self._first_unstarted or index in self._out_of_order

    def _start_next(self) -> int:
        """Log the next new task as started, and return its index."""
        assert self._next is not None
        index = self._start(*self._next)
        try:
            self._next = next(self._unread, None)
        except TaskFileError as error:
            self._next = None
            self.error = error
        return index

    def _start(self, index: int, line: bytes) -> int:
        line = _log_line(index, line[:-1])
        return self._note_line(line, self._log.append(line))

    def _note_line(self, line: bytes, offset: int) -> int:
        """Remember where a line of the log has its task, and return that task's index."""
        index, task = _parse(line, self._first_unstarted)
        location = _Location(offset + line.index(b"{"), len(task), self._started)
        self._started += 1
        self._unfinished[index] = location
        if index == self._first_unstarted:
            self._first_unstarted += 1
            while self._first_unstarted in self._out_of_order:
                self._first_unstarted += 1
        else:
            self._out_of_order[index] = location
        return index

    def _read(self, location: _Location) -> bytes:
        return self._log.read(location.offset, location.size)

    def _compare(self, index: int, task: Task | None, logged: bytes) -> None:
        """Raise JobError if a task is missing or has changed since it was logged as started."""
        if task is None:
            raise self._make_missing_error(index)
        if (line := line_of(task)[:-1]) == logged:
            return
        before = without_pickle(json.loads(logged))
        now = without_pickle(json.loads(line))
        # Nothing has changed if only the order of the fields differs.
        different = [key for key in before | now if _text(before, key) != _text(now, key)]
        as_json = task.as_json().fields
        if changed := self.misread.unexplained(index, before, different, as_json, task.corrected):
            key = changed[0]
            raise self._make_error(
                f"{os.fspath(self._tasks.path)}, {task.where}: task {index} has changed since it "
                f"started, in {join_names(map(repr, changed))}. It had {_text(before, key):.80}, "
                f"and now has {_text(now, key):.80}."
            )

    def _make_missing_error(self, index: int) -> JobError:
        count = sum(1 for _ in self._tasks)
        return self._make_error(
            f"{os.fspath(self._tasks.path)} has only {count} tasks, but task {index} has started."
        )

    def _make_error(self, problem: str) -> JobError:
        return JobError(
            f"{problem} Tasks may only be appended. Undo the change, or use another --out. "
            f"{self._log.path} has the tasks as they were. If you have changed nothing, that "
            "file is damaged, and you can delete it."
        )


def _open_intact(log: LineFile) -> None:
    """Open the log. If it is damaged, back it up and end it there.

    Lines count by their position, so later ones are of no use. The task file supplies them again.
    """
    log.open()
    for intact, line in enumerate(log.lines()):
        if not _is_intact(line):
            logger("quiesce.run").warning(
                "%s is damaged at line %d, so later tasks are taken from the task file, unchecked. "
                "The file as it was is now %s.",
                log.path,
                intact + 1,
                log.back_up("damaged-").name,
            )
            log.replace(islice(log.lines(), intact))
            return


def _log_line(index: int, task: bytes) -> bytes:
    content = b"%d,%b" % (index, task)
    return b"[%b,%d]\n" % (content, zlib.crc32(content))


def _parse(line: bytes, first_unstarted: int) -> tuple[int, bytes]:
    """Return an intact line's index and its task's object."""
    if found := _LINE.fullmatch(line):
        return int(found[1]), found[2]
    converted = parse_unchecked(line, first_unstarted)
    assert converted is not None
    return converted


def _is_intact(line: bytes) -> bool:
    if found := _LINE.fullmatch(line):
        return line == _log_line(int(found[1]), found[2])
    return parse_unchecked(line, 0) is not None


def _advance(tasks: Iterator[tuple[int, Task]], index: int) -> Task | None:
    """Read on to the task with this index, and return it, or None if the file ends before it."""
    for number, task in tasks:
        if number == index:
            return task
    return None


def accept_changes(folder: Path, lines: Mapping[int, bytes]) -> None:
    """Log these tasks, by index, as they are now, because their results now belong to them."""

    def updated(log: LineFile) -> Iterator[bytes]:
        logged = IndexSet()
        first_unstarted = 0
        for line in log.lines():
            while first_unstarted in logged:
                first_unstarted += 1
            index, task = _parse(line, first_unstarted)
            logged.add(index)
            yield _log_line(index, lines.get(index, task).rstrip())

    if lines:
        with contextlib.closing(LineFile(folder / FILE)) as log:
            _open_intact(log)
            log.replace(updated(log))


def _text(fields: Mapping[str, Any], key: str) -> str:
    """Format one field of a task as JSON for an error message, or say that it is missing."""
    return json.dumps(fields[key], sort_keys=True) if key in fields else "no such field"
