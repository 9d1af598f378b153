"""`steps.jsonl`, which says which rollouts each step and each evaluation of a job has returned.

The archive cannot tell, because it gets a rollout before any step does. Only `quiesce report` reads
the file, so it is never synced, and a failed write loses only its line.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections import Counter
from collections.abc import Sequence
from itertools import chain
from pathlib import Path

import msgspec

from quiesce.fsm.ports.logs import logger
from quiesce.jobs.results import Group, Rollout
from quiesce.participants.error_log import ThrottledLog
from quiesce.storage.disk import durable

FILE = "steps.jsonl"


class LoggedRollout(msgspec.Struct, omit_defaults=True):
    """The figures of a `Rollout`, which outlive its line in the archive."""

    id: str
    end: str = "result"
    reward: float | None = None
    turns: int = 0
    tokens: int = 0
    resampled: int = 0
    repeated_effects: bool = False

    @classmethod
    def of(cls, rollout: Rollout) -> LoggedRollout:
        has_reward = rollout.error is None and "reward" in rollout.packed_row
        return cls(
            id=rollout.id,
            end=rollout.end,
            reward=rollout.reward if has_reward else None,
            turns=rollout.turns,
            tokens=len(rollout.packed_row.get("token_ids", ())),
            resampled=rollout.resampled,
            repeated_effects=rollout.repeated_effects,
        )


class LoggedStep(msgspec.Struct):
    """One line of the file.

    Attributes:
        step: For an evaluation, the last step before it.
        models: How many rollouts have called each model.
        sampling: How many rollouts have used each set of parameters, which is a JSON text.
    """

    step: int
    is_evaluation: bool
    incarnation: int
    models: dict[str, int]
    sampling: dict[str, int]
    groups: list[list[LoggedRollout]]


class StepLog:
    """Appends to the file in a job's root."""

    def __init__(self, root: Path) -> None:
        self._path = root / FILE
        self._errors = ThrottledLog(logger("quiesce.job"))

    def add(
        self, step: int, groups: Sequence[Group], incarnation: int, *, is_evaluation: bool = False
    ) -> None:
        """Append a line, or log a warning if that fails."""
        line = LoggedStep(
            step=step,
            is_evaluation=is_evaluation,
            incarnation=incarnation,
            models=_count_values(groups, "model"),
            sampling=_count_values(groups, "sampling"),
            groups=[[LoggedRollout.of(rollout) for rollout in group] for group in groups],
        )
        try:
            self._append(json.dumps(msgspec.to_builtins(line), separators=(",", ":")).encode())
        except OSError as error:
            then = "`quiesce report` will lack this step. Training is not affected."
            self._errors.record(f"Could not write {self._path}", error, then)

    def _append(self, line: bytes) -> None:
        with durable.closing(durable.open_below(self._path.parent, ())) as folder:
            try:
                descriptor = durable.append_to(FILE, folder)
            except FileNotFoundError:
                descriptor = durable.create_file(FILE, folder)
        with durable.closing(descriptor):
            size = os.fstat(descriptor).st_size
            is_torn = size > 0 and os.pread(descriptor, 1, size - 1) != b"\n"
            durable.write_all(descriptor, b"\n" * is_torn + line + b"\n", FILE)


def _count_values(groups: Sequence[Group], column: str) -> dict[str, int]:
    """Count the rollouts that have each value in a column that has a value for each model call."""
    texts = Counter(str(rollout.packed_row.get(column) or "[]") for rollout in chain(*groups))
    counts = Counter[str]()
    for text, rollouts in texts.items():
        values = {
            value if isinstance(value, str) else json.dumps(value, sort_keys=True)
            for value in json.loads(text)
        }
        counts.update(dict.fromkeys(values, rollouts))
    return dict(counts)


def read_steps(root: Path) -> list[LoggedStep]:
    """Return the steps and evaluations that led to the job's present state, oldest first.

    A step that is played again, as after a crash, replaces all lines from that step on.
    """
    steps: list[LoggedStep] = []
    last_step = 0
    with contextlib.suppress(FileNotFoundError), (root / FILE).open("rb") as lines:
        for line in lines:
            try:
                new = msgspec.convert(json.loads(line), LoggedStep)
            except ValueError:  # A crash has torn it.
                continue
            if not new.is_evaluation and new.step <= last_step:
                steps = [old for old in steps if old.step < new.step]
            last_step = max(last_step, new.step) if new.is_evaluation else new.step
            steps.append(new)
    return steps
