"""Lets a run continue whose started tasks were misread by release 0.3.0 or an earlier one."""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from quiesce.run.task_files import Task
from quiesce.util.logs import counted


class MisreadTasks:
    """The started tasks that are now read differently, although their file is the same.

    The log of started tasks keeps the old reading, since any older snapshot may have its rollouts.

    Attributes:
        unfinished: The right fields of those that have no results, by index.
        redrawn: For those that were drawn again, a digest of the fields that their rollouts got.
            Snapshots save it.
    """

    def __init__(self) -> None:
        self.unfinished: dict[int, dict[str, Any]] = {}
        self.redrawn: dict[int, str] = {}
        self._hashes: dict[int, str] = {}  # of the right fields

    def add(self, index: int, task: Task) -> None:
        self.unfinished[index] = task.fields
        self._hashes[index] = _hash(task.fields)

    def note_drawn(self, index: int) -> None:
        if index in self.unfinished:
            self.redrawn[index] = self._hashes[index]
        else:
            self.redrawn.pop(index, None)

    def finish(self, index: int) -> None:
        self.unfinished.pop(index, None)
        self.redrawn.pop(index, None)

    def has_wrong_rollouts(self, index: int) -> bool:
        """Return whether a task's restored rollouts got other fields than it has now."""
        return self.redrawn.get(index) != self._hashes.get(index)

    def lines(self, results: Path) -> Iterator[str]:
        """Yield a line for the summary if some of the results are those of a misread task."""
        if not self._hashes:
            return
        count = 0
        with results.open("rb") as file:
            for line in file:
                with contextlib.suppress(ValueError, KeyError):
                    row = json.loads(line)
                    count += self._hashes[row["task_index"]] != _hash(json.loads(row["task"]))
        if count:
            yield (
                f"MISREAD      {counted(count, 'rollout')} got a task that an earlier release "
                "misread; correct the rewards with --rescore"
            )


def was_misread(before: Mapping[str, Any], task: Task, key: str) -> bool:
    """Return whether a correction of the reader explains why a field differs from `before`."""
    return key in task.corrected and (
        before.get(key) in ("", None) or _decoded(before[key]) == _decoded(task.fields[key])
    )


def _decoded(value: Any) -> Any:
    """Parse each text within `value` that is JSON."""
    match value:
        case dict():
            return {key: _decoded(item) for key, item in value.items()}
        case list():
            return list(map(_decoded, value))
        case str():
            with contextlib.suppress(ValueError):
                return _decoded(json.loads(value))
    return value


def _hash(fields: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()[:16]
