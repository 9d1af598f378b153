"""Finds the rollouts that a reader should open: those that differ, and those that failed."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise

from attrs import define, field, frozen

from quiesce.cli.report.folders import PREVIEW_CHARS, Folder, PlayedTask, RolloutFigures
from quiesce.jobs.reporting.scores import UNCOUNTED_ENDS

LONG_PREFIX_CHARS = 50
LEAD_CHARS = 20  # of a shared beginning that a label shows, at its start and at its end
_VARIABLE_PART = re.compile(r"\b[0-9a-f]*\d[0-9a-f]*\b|\d+")


@frozen
class DifferingTask:
    """A task on which two folders have different mean rewards.

    Attributes:
        rollouts: The rollout of each folder that shows the difference best.
    """

    task: PlayedTask
    means: tuple[float, float]
    rollouts: tuple[RolloutFigures, RolloutFigures]

    @classmethod
    def of(
        cls, sides: Sequence[Sequence[PlayedTask]], means: tuple[float, float], failed_reward: float
    ) -> DifferingTask:
        def reward(rollout: RolloutFigures) -> float:
            return failed_reward if rollout.result.reward is None else rollout.result.reward

        def most_telling(side: int) -> RolloutFigures:
            rollouts = [
                attempt
                for task in sides[side]
                for rollout in task.rollouts
                for attempt in (rollout, *rollout.replaced)
            ]
            counted = [it for it in rollouts if it.result.end not in UNCOUNTED_ENDS] or rollouts
            choose = max if means[side] > means[1 - side] else min
            return choose([it for it in counted if it.run] or counted, key=reward)

        return cls(sides[0][0], means, (most_telling(0), most_telling(1)))

    @property
    def difference(self) -> float:
        return self.means[1] - self.means[0]


@define
class ErrorGroup:
    """The failures of one folder with the same exception at the same place.

    Failures without a traceback are grouped by their message, apart from its numbers.
    """

    side: int
    is_evaluation: bool
    rollouts: list[RolloutFigures] = field(factory=list)

    @property
    def place(self) -> str:
        return self.rollouts[0].place

    @property
    def messages(self) -> list[str]:
        return list(dict.fromkeys(rollout.result.error for rollout in self.rollouts))


def error_groups(folders: Sequence[Folder]) -> list[ErrorGroup]:
    """Return the groups, largest first. They include the failures that a retry has replaced."""
    groups: dict[tuple[int, bool, str, str], ErrorGroup] = {}
    for side, folder in enumerate(folders):
        for number, task in enumerate(folder.all_tasks()):
            is_evaluation = number >= len(folder.tasks)
            attempts = (it for rollout in task.rollouts for it in (*rollout.replaced, rollout))
            for rollout in attempts:
                if error := rollout.result.error:
                    place = rollout.place
                    kind = error.partition(":")[0] if place else _VARIABLE_PART.sub("0", error)
                    key = side, is_evaluation, place, kind
                    if key not in groups:
                        groups[key] = ErrorGroup(side, is_evaluation)
                    groups[key].rollouts.append(rollout)
    return sorted(groups.values(), key=lambda group: -len(group.rollouts))


def _shared_chars(first: str, second: str) -> int:
    return bisect_left(range(len(first)), True, key=lambda at: first[: at + 1] != second[: at + 1])


def labels_of(texts: Iterable[str]) -> dict[str, str]:
    """Return a short label for each text, which skips a long beginning that another one shares."""
    ordered = sorted(set(texts))
    shared = defaultdict[str, int](int)
    for first, second in pairwise(ordered):
        if first[:LONG_PREFIX_CHARS] == second[:LONG_PREFIX_CHARS]:
            length = _shared_chars(first, second)
            shared[first] = max(shared[first], length)
            shared[second] = length
    labels = {}
    for text in ordered:
        label = text
        if (length := shared.get(text, 0)) >= LONG_PREFIX_CHARS:
            start = text.rfind(" ", length - 2 * LEAD_CHARS + 10, length - LEAD_CHARS + 1) + 1
            label = f"{text[:LEAD_CHARS]}…{text[start or length - LEAD_CHARS :]}"
        labels[text] = label if len(label) <= PREVIEW_CHARS else f"{label[:PREVIEW_CHARS]}…"
    return labels
