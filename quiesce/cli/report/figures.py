"""The statistics of a report. `BatchSummary` computes them, so that they equal a run's summary."""

from __future__ import annotations

import json
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain
from statistics import fmean
from typing import Any

from attrs import asdict, evolve, frozen

from quiesce.cli.report.folders import Folder, PlayedTask
from quiesce.cli.report.leads import DifferingTask, error_groups
from quiesce.jobs.reporting.scores import Samples, TaskMean, gives_rewards
from quiesce.monitoring.restarts import restart_lines
from quiesce.participants.gym.protocol.ends import LEFT_OUT
from quiesce.query.locations import USAGE, Failed
from quiesce.run.rollout_result import RolloutResult
from quiesce.run.summary import BatchSummary
from quiesce.util.json_values import finite
from quiesce.util.logs import counted

STEP = "step"
NO_VALUE = "(no value)"
MOST_NAMED_FIELDS = 20
MEASURED = {"model": "Model", "sampling": "Sampling", "agent_digest": "Agent code"}


@frozen
class Score:
    """The mean reward of some tasks, with the other figures of a `BatchSummary`.

    Attributes:
        error: The standard error of the mean, over tasks.
        verifier_errors: How many of the failed rollouts have a reward of their own.
        unscored: How many rollouts have a result but no reward.
        passes: pass@k by k. It is empty unless all tasks have the same number of rollouts.
        unfiltered: The score with the tasks that `keep` has rejected, if there are any.
    """

    mean: float | None
    error: float | None
    tasks: int
    rollouts: int
    failed: int
    verifier_errors: int
    unscored: int
    passes: dict[int, float]
    count: int
    resampled: int
    outages: int
    left_out: int
    survivor_count: int
    survivor_mean: float | None
    mean_with_retries: float | None
    marks: dict[str, float]
    truncated_reply_share: float | None
    details: dict[str, str]
    unfiltered: Score | None

    @classmethod
    def of(cls, tasks: Sequence[PlayedTask], pass_reward: float, failed_reward: float) -> Score:
        groups = [task.results for task in tasks if not task.is_rejected]
        unfiltered = None
        if len(groups) < len(tasks):
            everything = [evolve(task, is_rejected=False) for task in tasks]
            unfiltered = cls.of(everything, pass_reward, failed_reward)
        sizes = set(map(len, groups))
        summary = BatchSummary(max(sizes, default=1), pass_reward, failed_reward)
        for group in groups:
            summary.add(group)
        return cls(
            mean=summary.mean_reward,
            error=summary.standard_error,
            tasks=summary.tasks,
            rollouts=summary.rollouts,
            failed=summary.failed,
            verifier_errors=summary.verifier_errors,
            unscored=summary.unscored,
            passes=summary.pass_at_k if len(sizes) == 1 else {},
            count=summary.count,
            resampled=summary.resampled,
            outages=summary.outages,
            left_out=summary.left_out,
            survivor_mean=summary.survivor_mean,
            mean_with_retries=summary.mean_with_retries,
            marks=summary.marks,
            truncated_reply_share=summary.truncated_reply_share,
            survivor_count=summary.survivors,
            details=summary.details(),
            unfiltered=unfiltered,
        )


def is_unscored(result: RolloutResult) -> bool:
    return result.reward is None and not result.failed and result.end != LEFT_OUT


@frozen
class Difference:
    """The second folder's reward minus the first one's, over the tasks that both have sampled.

    Tasks with equal contents count as one. Those that `keep` has rejected count too.

    Attributes:
        higher: In how many pairs the second folder has the higher reward.
        unscored: How many tasks both have, although one has no sample or gives no rewards.
        unpaired: How many tasks of each folder the other one lacks.
    """

    mean: float | None
    error: float | None
    pairs: int
    higher: int
    lower: int
    unscored: int
    unpaired: tuple[int, int]

    @classmethod
    def of(
        cls,
        first_tasks: Iterable[PlayedTask],
        second_tasks: Iterable[PlayedTask],
        failed_reward: float,
    ) -> Difference:
        first = _by_contents(first_tasks)
        second = _by_contents(second_tasks)
        shared = len(first.keys() & second.keys())
        means = _paired_means(first, second, failed_reward).values()
        differences = [after - before for before, after in means]
        estimate = TaskMean()
        for difference in differences:
            estimate.add(difference)
        return cls(
            mean=estimate.mean,
            error=estimate.error,
            pairs=len(differences),
            higher=sum(difference > 0 for difference in differences),
            lower=sum(difference < 0 for difference in differences),
            unscored=shared - len(differences),
            unpaired=(len(first) - shared, len(second) - shared),
        )


type _TasksByContents = dict[object, list[PlayedTask]]


def _by_contents(tasks: Iterable[PlayedTask]) -> _TasksByContents:
    equal = defaultdict[object, list[PlayedTask]](list)
    for task in tasks:
        equal[task.digest or object()].append(task)  # One with unknown contents has no partner.
    return equal


def _paired_means(
    first: _TasksByContents, second: _TasksByContents, failed_reward: float
) -> dict[object, tuple[float, float]]:
    """Return the mean reward in both folders of each task that has samples in both."""

    def samples(tasks: Iterable[PlayedTask]) -> Samples:
        return Samples.of(result for task in tasks for result in task.results)

    totals = (samples(chain(*side.values())) for side in (first, second))
    if not all(gives_rewards(len(total.survivors), total.unscored) for total in totals):
        return {}
    pairs = {key: (samples(first[key]), samples(second[key])) for key in first if key in second}
    return {
        key: (fmean(before.rewards(failed_reward)), fmean(after.rewards(failed_reward)))
        for key, (before, after) in pairs.items()
        if before and after
    }


def _differing_tasks(folders: Sequence[Folder], failed_reward: float) -> list[DifferingTask]:
    """Return the tasks whose mean rewards differ between two folders, the most different first."""
    first, second = (_by_contents(folder.tasks) for folder in folders)
    tasks = [
        DifferingTask.of((first[key], second[key]), means, failed_reward)
        for key, means in _paired_means(first, second, failed_reward).items()
        if means[0] != means[1]
    ]
    return sorted(tasks, key=lambda task: -abs(task.difference))


@frozen
class TaskSubset:
    """The tasks of one step or with one value of a field.

    Attributes:
        tasks: Those of each folder.
        pass_rewards: The least reward that passes in each folder.
    """

    value: Any
    tasks: Sequence[Sequence[PlayedTask]]
    pass_rewards: Sequence[float]
    failed_reward: float

    @property
    def label(self) -> str:
        return label_of(self.value)

    @cached_property
    def scores(self) -> list[Score]:
        sides = zip(self.tasks, self.pass_rewards, strict=True)
        return [Score.of(tasks, pass_reward, self.failed_reward) for tasks, pass_reward in sides]

    def difference(self) -> Difference | None:
        first, *others = self.tasks
        return Difference.of(first, others[0], self.failed_reward) if others else None


def label_of(value: Any) -> str:
    if value is None:
        return NO_VALUE
    return value if isinstance(value, str) and value else json.dumps(value, ensure_ascii=False)


class ReportFigures:
    """The figures of one folder, or of two and their difference.

    Raises:
        Failed: No task has one of the `fields`, or the folders count failures differently.
    """

    def __init__(
        self, folders: Sequence[Folder], fields: Sequence[str], failed_reward: float | None = None
    ) -> None:
        if failed_reward is None:
            failed_reward = _failed_reward_of(folders[0])
            if (other := _failed_reward_of(folders[-1])) != failed_reward:
                raise Failed(
                    f"One folder counts a failure as {failed_reward:g}, and the other as "
                    f"{other:g}. Choose one reward for both with --failed-reward.",
                    USAGE,
                )
        self.failed_reward = failed_reward
        self.folders = folders
        self.names = _names(folders)
        self._pass_rewards = [folder.pass_reward for folder in folders]
        everything = TaskSubset(
            None, [folder.tasks for folder in folders], self._pass_rewards, self.failed_reward
        )
        self.scores = everything.scores
        self.difference = everything.difference()
        self.differing = _differing_tasks(folders, failed_reward) if self.difference else []
        self.errors = error_groups(folders)
        self.steps = [
            part for part in self._parts(lambda task: task.step) if part.value is not None
        ]
        self.evaluations = self._evaluations()
        self.by_field: dict[str, list[TaskSubset]] = {}
        for name in fields:
            parts = self._parts(lambda task, name=name: task.values.get(name))  # type: ignore[misc]
            if any(part.value is not None for part in parts):
                self.by_field[name] = parts
            elif parts and not (name == STEP and self.steps):
                raise Failed(f"No task has the field {name!r}. {self._list_fields()}", USAGE)

    def _parts(self, value_of: Callable[[PlayedTask], Any]) -> list[TaskSubset]:
        """Split the tasks by a value. Numbers come first, then texts, then tasks without one."""
        parts: dict[str, tuple[Any, list[list[PlayedTask]]]] = {}
        for side, folder in enumerate(self.folders):
            for task in folder.tasks:
                value = value_of(task)
                key = json.dumps(value, sort_keys=True)
                _, tasks = parts.setdefault(key, (value, [[] for _ in self.folders]))
                tasks[side].append(task)
        return sorted(
            (TaskSubset(*part, self._pass_rewards, self.failed_reward) for part in parts.values()),
            key=_order,
        )

    def _evaluations(self) -> list[TaskSubset]:
        """Return a part for each evaluation, whose value is the step before it."""
        parts: dict[tuple[int, int], list[list[PlayedTask]]] = {}
        for side, folder in enumerate(self.folders):
            earlier = Counter[int]()
            for tasks in folder.evaluations:
                step = tasks[0].step or 0
                parts.setdefault((step, earlier[step]), [[] for _ in self.folders])[side] = tasks
                earlier[step] += 1
        return [
            TaskSubset(key[0], parts[key], self._pass_rewards, self.failed_reward)
            for key in sorted(parts)
        ]

    def _list_fields(self) -> str:
        names = sorted({name for folder in self.folders for name in folder.fields})
        if not names:
            return "The tasks were not recorded, so leave out --by."
        return f"Choose from: {', '.join(names[:MOST_NAMED_FIELDS])}."

    def notices(self) -> Iterator[str]:
        """Yield what a reader must know to interpret the figures."""
        for name, folder in zip(self.names, self.folders, strict=True):
            for notice in _notices(folder):
                yield f"{name}: {notice}" if self.difference else notice

    def facts(self) -> dict[str, Any]:
        """Return the figures for `--json`."""

        def listed(parts: Iterable[TaskSubset]) -> list[dict[str, Any]]:
            return [
                {
                    "value": part.value,
                    "scores": [asdict(score) for score in part.scores],
                    "difference": _as_dict(part.difference()),
                }
                for part in parts
            ]

        return {
            "names": self.names,
            "failed_reward": self.failed_reward,
            "notices": list(self.notices()),
            "scores": [asdict(score) for score in self.scores],
            "difference": _as_dict(self.difference),
            "steps": listed(self.steps),
            "evaluations": listed(self.evaluations),
            "by": {name: listed(parts) for name, parts in self.by_field.items()},
            "differing": [
                {"means": task.means, "rollouts": [it.result.id for it in task.rollouts]}
                for task in self.differing
            ],
            "restarts": [
                [
                    restart.totals() | {"repeated_in": folder.steps_of_repeats(restart)}
                    for restart in folder.records.restarts
                ]
                for folder in self.folders
            ],
        }

    def lines(self) -> Iterator[str]:
        """Yield the main figures for the terminal."""
        for name, score, folder in zip(self.names, self.scores, self.folders, strict=True):
            yield from _score_lines(name, score)
            yield from restart_lines(folder.records.restarts, "  restart    ")
            if score.unfiltered:
                yield from _score_lines(f"{name}, before the filter", score.unfiltered)
        if difference := self.difference:
            yield (
                f"{self.names[1]} - {self.names[0]}: {_estimate(difference)} over "
                f"{counted(difference.pairs, 'paired task')} ({sum(difference.unpaired):,} without "
                f"a partner, {difference.unscored:,} without a reward)"
            )
        yield from self.notices()


def _score_lines(name: str, score: Score) -> Iterator[str]:
    yield (
        f"{name}: mean reward {_estimate(score)} over {counted(score.tasks, 'task')} "
        f"({counted(score.rollouts, 'rollout')}, {score.failed:,} failed, "
        f"{score.unscored:,} unscored)"
    )
    for label, text in score.details.items():
        yield f"  {label:<10} {text}"


def _notices(folder: Folder) -> Iterator[str]:
    for column, counts in folder.measured.items():
        # A run continues with other code only if that gives the same results.
        if len(counts.keys() - {""}) > 1 and column != "agent_digest":
            yield f"The score mixes rollouts that differ in {MEASURED[column].lower()}."
    yield from folder.notices
    results = (one.result for task in folder.all_tasks() for one in task.rollouts)
    if repeated := sum(result.repeated_effects for result in results):
        yield (
            f"After a crash, {counted(repeated, 'rollout')} may have had an effect twice, which "
            "can change a reward."
        )


def _failed_reward_of(folder: Folder) -> float:
    """Return what a folder's failures count as. Raises `Failed` if the user has to choose that."""
    summary = BatchSummary(1, failed_reward=folder.failed_reward)
    for task in folder.tasks:
        summary.add(task.results)
    if summary.needs_failed_reward:
        raise Failed(
            "A failure would count as 0, which is more than some rewards. Choose its reward with "
            "--failed-reward.",
            USAGE,
        )
    return folder.failed_reward or 0.0


def _names(folders: Sequence[Folder]) -> list[str]:
    """Return the shortest ends of the folders' paths that tell them apart."""
    paths = [folder.path.parts for folder in folders]
    lengths = range(1, max(map(len, paths)))
    length = next((n for n in lengths if len({path[-n:] for path in paths}) == len(paths)), 1)
    return ["/".join(path[-length:]) for path in paths]


def _order(part: TaskSubset) -> tuple[bool, float, str]:
    number = finite(part.value)
    return part.value is None, math.inf if number is None else number, part.label


def _as_dict(difference: Difference | None) -> dict[str, Any] | None:
    return None if difference is None else asdict(difference)


def _estimate(figure: Score | Difference) -> str:
    if figure.mean is None:
        return "none"
    return f"{figure.mean:.4g}" + ("" if figure.error is None else f" +- {figure.error:.2g}")
