"""`steps.jsonl`, which says which rollouts each step and each evaluation of a job has returned.

The archive cannot tell, because it gets a rollout before any step does. Only commands read the
file. A line is durable before its step is returned, and so before that step's checkpoint.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path

import msgspec

from quiesce.jobs.results import Group, Rollout
from quiesce.participants.controller.marks import count_replies, marks_of
from quiesce.participants.histories.found import versions_in
from quiesce.storage.disk.line_file import LineFile, open_inheriting
from quiesce.storage.upgrade import upgraded
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger

FILE = "steps.jsonl"
DISCARDED_REASONS = "discarded_finish_reason"  # a column of a rollout that was sampled again


class LoggedRollout(msgspec.Struct, omit_defaults=True):
    """The figures of a `Rollout`, which outlive its line in the archive.

    Attributes:
        replies: How many replies have a finish reason, including those of discarded failures.
        versions: The versions of the weights that have sampled its tokens.
    """

    id: str
    end: str = "result"
    reward: float | None = None
    turns: int = 0
    tokens: int = 0
    resampled: int = 0
    marks: tuple[str, ...] = ()
    replies: int = 0
    truncated_replies: int = 0
    versions: tuple[int, ...] = ()

    @classmethod
    def of(cls, rollout: Rollout) -> LoggedRollout:
        row = rollout.packed_row
        has_reward = rollout.error is None and "reward" in row
        counts = [
            count_replies(row.get(name, "[]")) for name in ("finish_reason", DISCARDED_REASONS)
        ]
        return cls(
            id=rollout.id,
            end=rollout.end,
            reward=rollout.reward if has_reward else None,
            turns=rollout.turns,
            tokens=len(row.get("token_ids", ())),
            resampled=rollout.resampled,
            marks=tuple(name for name, is_set in marks_of(row).items() if is_set),
            replies=sum(replies for replies, _ in counts),
            truncated_replies=sum(truncated for _, truncated in counts),
            versions=versions_in([row]),
        )


class DroppedGroups(msgspec.Struct, omit_defaults=True):
    """The groups that were sampled for a step, but that `keep` rejected or that kept failing."""

    rejected: list[list[LoggedRollout]] = []
    given_up: list[list[LoggedRollout]] = []

    def __bool__(self) -> bool:
        return bool(self.rejected or self.given_up)


class LoggedStep(msgspec.Struct):
    """One line of the file.

    Attributes:
        step: For an evaluation, the last step before it.
        models: How many rollouts have called each model.
        sampling: How many rollouts have used each set of parameters, which is a JSON text.
        groups: They are empty if the line only has what a stream dropped after its last step.
    """

    step: int
    is_evaluation: bool
    incarnation: int
    models: dict[str, int]
    sampling: dict[str, int]
    groups: list[list[LoggedRollout]]
    dropped: DroppedGroups = msgspec.field(default_factory=DroppedGroups)
    failed_reward: float | None = None


class StepLog:
    """Appends to the file in a job's root."""

    def __init__(self, root: Path, failed_reward: float | None = None) -> None:
        self._failed_reward = failed_reward
        self._file = LineFile(root / FILE, open_inheriting)
        self._is_open = False

    @contextlib.contextmanager
    def opened(self) -> Iterator[None]:
        """Open the file for the block. If that fails, warn, and ignore its lines."""
        file = self._file
        with contextlib.closing(file):
            try:
                file.open_after_last_line()
                self._is_open = True
            except OSError as error:
                logger("quiesce.job").warning(
                    "Could not write %s (%s). `quiesce report` will lack the next steps. Training "
                    "is not affected.",
                    file.path,
                    error,
                )
            yield

    async def add(
        self,
        step: int,
        groups: Sequence[Group],
        incarnation: int,
        *,
        is_evaluation: bool = False,
        dropped: DroppedGroups | None = None,
    ) -> None:
        """Append a line, and wait until it is durable."""
        line = LoggedStep(
            step=step,
            is_evaluation=is_evaluation,
            incarnation=incarnation,
            models=_count_values(groups, "model"),
            sampling=_count_values(groups, "sampling"),
            groups=[[LoggedRollout.of(rollout) for rollout in group] for group in groups],
            dropped=dropped or DroppedGroups(),
            failed_reward=self._failed_reward,
        )
        if self._is_open:
            if not await to_daemon(os.path.lexists, self._file.path):  # A user has deleted it.
                self._file.close()
            text = json.dumps(msgspec.to_builtins(line), separators=(",", ":"))
            self._file.append(f"{text}\n".encode())
            await self._file.flush()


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

    A step that is played again, as after a crash, replaces all lines from that step on. An
    evaluation that was logged both before and after a crash counts once.
    """
    steps: list[LoggedStep] = []
    last_step = 0
    with contextlib.suppress(FileNotFoundError), (root / FILE).open("rb") as lines:
        for line in lines:
            try:
                new = msgspec.convert(upgraded("logged step", json.loads(line)), LoggedStep)
            except ValueError:  # A crash has torn it.
                continue
            if new.is_evaluation:
                steps = [old for old in steps if not _is_same_evaluation(old, new)]
            elif new.step <= last_step:
                steps = [old for old in steps if old.step < new.step]
            last_step = max(last_step, new.step) if new.is_evaluation else new.step
            steps.append(new)
    return steps


def _is_same_evaluation(old: LoggedStep, new: LoggedStep) -> bool:
    if not old.is_evaluation or old.step != new.step:
        return False
    return [one.id for one in chain(*old.groups)] == [one.id for one in chain(*new.groups)]
