"""Which rollouts a score covers, and what each counts as. Every mean and pass@k starts here."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Protocol

from attrs import define, field

from quiesce.participants.gym.protocol.ends import LEFT_OUT, LOST, OUTAGES

DAMAGED = "damaged"  # the `end` of a result that stands in for a lost line
OUTAGE_ENDS = frozenset({LOST, DAMAGED, *OUTAGES})
UNCOUNTED_ENDS = OUTAGE_ENDS | {LEFT_OUT}  # No score covers an attempt that has ended so.


class EndedRollout(Protocol):
    """A rollout that has ended, after `resampled` attempts that failed and were discarded."""

    end: str
    reward: float | None
    resampled: int


@define
class Samples:
    """The first sampled attempt of each of some rollouts, apart from outages and left-out ones.

    Only failures get further attempts. Counting those in place of the first would flatter the
    policy, and counting them beside it would give hard tasks more weight.

    Attributes:
        scored: The rewards of the first attempts that have one.
        survivors: The rewards of the rollouts that have one in the end.
        failures: How many have failed, whether they were returned or discarded.
        unscored: How many have a result without a reward.
    """

    scored: list[float] = field(factory=list)
    survivors: list[float] = field(factory=list)
    failures: int = 0
    unscored: int = 0

    @classmethod
    def of(cls, rollouts: Iterable[EndedRollout]) -> Samples:
        samples = cls()
        for rollout in rollouts:
            if rollout.reward is not None:
                samples.survivors.append(rollout.reward)
            if rollout.resampled:
                samples.failures += 1
            elif rollout.reward is not None:
                samples.scored.append(rollout.reward)
            elif rollout.end == "result":
                samples.unscored += 1
            elif rollout.end not in UNCOUNTED_ENDS:
                samples.failures += 1
        return samples

    def __len__(self) -> int:
        return len(self.scored) + self.failures + self.unscored

    def rewards(self, failed_reward: float) -> list[float]:
        """Return a reward for each sample."""
        return self.scored + [failed_reward] * (self.failures + self.unscored)

    def pass_at(self, k: int, pass_reward: float) -> float:
        """Estimate pass@k from k or more samples of a task, as in arXiv:2107.03374."""
        passed = sum(reward >= pass_reward for reward in self.scored)
        return 1 - math.comb(len(self) - passed, k) / math.comb(len(self), k)


def gives_rewards(survivors: int, unscored: int) -> bool:
    """Return False if there are results and none has a reward, as when a trainer scores them."""
    return bool(survivors or not unscored)


def mean_of(values: Sequence[float]) -> float:
    # `fmean` raises if the sum overflows, and a figure must not end a step or a run.
    return sum(values) / len(values)


class TaskMean:
    """A weighted mean over tasks, in constant memory (Welford's method).

    The samples of a task are correlated, so the task is the unit of the standard error.
    """

    def __init__(self) -> None:
        self._tasks = 0
        self._weight = 0.0
        self._mean = 0.0
        # The error weighs each deviation by the square of its weight.
        self._squared_weight = 0.0
        self._center = 0.0
        self._squares = 0.0

    def add(self, value: float, weight: float = 1.0) -> None:
        self._tasks += 1
        self._weight += weight
        self._mean += (value - self._mean) / (self._weight / weight)
        square = weight * weight
        self._squared_weight += square
        delta = value - self._center
        self._center += delta / (self._squared_weight / square)
        self._squares += square * delta * (value - self._center)

    @property
    def mean(self) -> float | None:
        return self._mean if self._tasks else None

    @property
    def error(self) -> float | None:
        """The standard error of `mean`, or None with fewer than two tasks."""
        if self._tasks < 2:
            return None
        shift = self._center - self._mean
        squares = self._squares + self._squared_weight * shift * shift
        return math.sqrt(squares * self._tasks / (self._tasks - 1)) / self._weight
