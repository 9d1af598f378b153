"""Formats rollouts as a table. Rows are streamed, so later rows cannot change column widths."""

from __future__ import annotations

import json
import shutil
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any

from quiesce.finding.search import Run
from quiesce.fsm.ports.escaping import plain
from quiesce.participants.histories.found import Head, names_of

Facts = Mapping[str, Any]  # a result of `facts_of`
COLUMNS = ("id", "turns", "tokens", "reward", "state", "end", "parent", "task")
RIGHT = ("turns", "tokens", "reward")
MEASURED_ROWS = 200  # this many rows at the start decide the column widths
# UNKNOWN_COLUMNS is the screen width to assume when the output is not a terminal.
WIDEST, NARROWEST_TASK, UNKNOWN_COLUMNS = 60, 24, 160
MOST_NAMED = 5
NONE = "-"


class Table:
    """A table of rollouts, with a summary of the rows that were printed.

    Args:
        runs: All runs that could be listed, before filtering.
        every: Whether all runs are listed, so that a rollout may appear several times.
    """

    def __init__(self, runs: Sequence[Run], *, every: bool) -> None:
        self._total, self._every = len(runs), every
        self._alike = Counter((run.head.rollout_id, run.head.run) for run in runs if every)
        self._states = Counter[str]()
        self._rewards, self._rewarded = 0.0, 0
        self._reasons = defaultdict[tuple[str, str], list[str]](list)

    def lines(self, rollouts: Iterable[Facts]) -> Iterator[str]:
        """Yield the header and a line per rollout. The first rows set the column widths."""
        rows = map(self._row, rollouts)
        if not (first := list(islice(rows, MEASURED_ROWS))):
            return
        first.insert(0, [name.upper() for name in COLUMNS])
        widths = [min(max(map(len, cells)), WIDEST) for cells in zip(*first, strict=True)]
        screen = shutil.get_terminal_size((UNKNOWN_COLUMNS, 0)).columns
        for *cells, task in chain(first, rows):
            line = "".join(
                f"{cell.rjust(width) if name in RIGHT else cell.ljust(width)}  "
                for name, cell, width in zip(COLUMNS, cells, widths, strict=False)
            )
            room = max(screen - len(line), NARROWEST_TASK)
            yield line + (task if len(task) <= room else f"{task[: room - 3]}...")

    def _row(self, facts: Facts) -> list[str]:
        """Return one rollout's cells, and count it for the summary."""
        name, reward = self._name(facts), facts["reward"]
        self._states[facts["state"]] += 1
        if reward is not None:
            self._rewards, self._rewarded = self._rewards + reward, self._rewarded + 1
        if facts["reason"] is not None:
            self._reasons[facts["state"], facts["reason"]].append(name)
        cells = {
            **facts,
            "id": name,
            "reward": None if reward is None else f"{reward:.4g}",
            "end": None if facts["end"] == "unfinished" else facts["end"],
            "task": _task(facts["task"]),
        }
        return [NONE if cells[key] is None else plain(str(cells[key])) for key in COLUMNS]

    def _name(self, facts: Facts) -> str:
        """Return the shortest name by which `quiesce rollout` finds exactly this run."""
        head = Head(facts["id"], facts["incarnation"], facts["run"])
        rollout, with_run, with_both = names_of(head)
        if not self._every:
            return rollout
        return with_run if self._alike[head.rollout_id, head.run] == 1 else with_both

    def summary(self, snapshot: str | None, files: int, *, stopped: bool = False) -> Iterator[str]:
        """Yield a summary of the rows that were printed.

        Args:
            files: How many files of archived rollouts were read.
            stopped: Whether the trainer is known to have stopped.
        """
        if stopped and self._states["running"]:
            yield "the trainer has stopped: 'running' means unfinished when the snapshot was taken"
        for (state, reason), names in self._reasons.items():
            more = f" and {len(names) - MOST_NAMED:,} more" if len(names) > MOST_NAMED else ""
            yield f"{', '.join(names[:MOST_NAMED])}{more} ({state}): {reason}"
        shown = self._states.total()
        line = _counted(self._total, "run" if self._every else "rollout")
        line = line if shown == self._total else f"{shown:,} of {line}"
        places = [snapshot, _counted(files, "kept file") if files else None]
        line += f" in {' and '.join(filter(None, places))}"
        if shown:
            line += ": " + ", ".join(f"{n:,} {state}" for state, n in self._states.most_common())
        if self._rewarded:
            line += f"; mean reward {self._rewards / self._rewarded:.4g}"
        yield line


def _task(task: Any) -> str | None:
    """Format a task on one line, as `key=value` pairs if it is a dict."""
    if not isinstance(task, dict):
        return None if task is None else json.dumps(task, ensure_ascii=False)
    return " ".join(f"{key}={json.dumps(task[key], ensure_ascii=False)}" for key in task) or None


def _counted(count: int, what: str) -> str:
    """Format a count with its noun, such as "1 run" or "3 runs"."""
    return f"{count:,} {what}{'' if count == 1 else 's'}"
