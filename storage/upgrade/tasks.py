"""Lets a run continue whose tasks an earlier release has logged, and perhaps read differently.

Release 0.3.0 misread some fields of task files, and 0.4.0 turned every value into JSON.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from quiesce.util.jsontext import loads
from quiesce.util.logs import counted

_WITHOUT_CHECKSUM = re.compile(rb"\[([0-9]+),(\{.*\})\]\n")


def parse_unchecked(line: bytes, next_index: int) -> tuple[int, bytes] | None:
    """Return the index and the task in a line of `started.jsonl`, or None if it is damaged.

    Release 0.3.0 wrote no checksum, and no index for the first task that had yet to start, which is
    `next_index`.
    """
    try:
        loads(line)
    except ValueError:
        return None
    if found := _WITHOUT_CHECKSUM.fullmatch(line):
        return int(found[1]), found[2]
    return (next_index, line[:-1]) if line.startswith(b"{") and line.endswith(b"\n") else None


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

    def unexplained(
        self,
        index: int,
        logged: Mapping[str, Any],
        changed: Collection[str],
        as_json: dict[str, Any],
        corrected: Collection[str],
    ) -> list[str]:
        """Return the fields that the user has changed. If there are none, note a misread task.

        Args:
            logged: The task as it started.
            changed: The fields that differ from it now.
            as_json: The task as it is now, with only JSON values. If it started with those, it
                continues with them.
            corrected: The fields that release 0.3.0 left out, left empty, or left as JSON text.
        """
        different = [key for key in changed if _text(logged, key) != _text(as_json, key)]
        edited = [
            key
            for key in different
            if key not in corrected or not _was_misread(logged.get(key), as_json[key])
        ]
        if different and not edited:
            self.unfinished[index] = as_json
            self._hashes[index] = _hash(as_json)
        return edited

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


def _text(fields: Mapping[str, Any], key: str) -> str | None:
    return json.dumps(fields[key], sort_keys=True) if key in fields else None


def _was_misread(logged: Any, value: Any) -> bool:
    return logged in ("", None) or _decoded(logged) == _decoded(value)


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
