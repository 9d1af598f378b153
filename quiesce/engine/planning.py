"""Estimates how often to save and what a crash costs, by simulating synthetic rollouts.

The model assumes that rollouts run continuously and that the siblings of a group start together.
The length and number of turns are log-normal, as in agentic tasks. No real job is measured.
"""

from __future__ import annotations

import math
import random
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate
from statistics import mean

from attrs import frozen

GROUPS, TURNS = 400, 10_000  # sample sizes; larger ones change only the third digit
_FLEET_TURNS = 1_000_000  # the most turns that one estimate simulates
_DRAIN_TURNS = 50_000  # the number of turns that `drain_s` simulates
WRITE_S = 0.5  # the length of a pause, not counting its drain
SPREAD = 0.5  # the log-normal sigma of both the length and the number of turns

TurnEnds = Sequence[float]  # when each of its turns ended, in seconds since its group began
# The seconds of work that a rollout loses in a crash at a given time since its group began.
Redone = Callable[[TurnEnds, float], float]


@frozen
class Workload:
    """The parameters of a simulated job.

    Attributes:
        turn_s: The mean length of a turn, including the model call and the tools.
        turns: The mean number of turns in a rollout.
        mtbf_s: The mean time between crashes of the entire job.
        pause_s: The time from holding the first rollout to resuming the last. The default fits
            `drain="none"`. For `drain="calls"`, add `drain_s`.
        siblings: The number of rollouts per prompt.
    """

    turn_s: float
    turns: int
    mtbf_s: float
    pause_s: float = WRITE_S
    siblings: int = 8


@frozen
class Cost:
    """The cost of crashes under one recovery strategy.

    Attributes:
        redone_s: The seconds of work that a rollout repeats after one crash.
        lost: The share of all time that is lost, including pauses. It is 1 if crashes come faster
            than the work can be redone.
    """

    redone_s: float
    lost: float


def drain_s(turn_s: float, rollouts: int) -> float:
    """Estimate how long a save waits for all model calls in flight (`drain="calls"`).

    The save waits for the slowest of `rollouts` turns, whose mean length is `turn_s`. That takes
    several times `turn_s`, because a save is more likely to begin during a long turn.
    """
    draw = random.Random(4)

    def remaining() -> float:
        """Sample the time left of a turn in progress, as a multiple of the mean turn."""
        # Weighting a log-normal length by itself multiplies it by exp(sigma ** 2).
        return lognormal_factor(draw) * math.exp(SPREAD * SPREAD) * draw.random()

    saves = max(1, _DRAIN_TURNS // rollouts)
    return turn_s * mean(max(remaining() for _ in range(rollouts)) for _ in range(saves))


def mean_pause_delay_s(job: Workload) -> float:
    """Return the mean time for which one pause delays a rollout.

    Model calls in flight continue during a pause. A rollout waits only if its response arrives
    before the pause ends, and only for the rest of the pause.
    """
    draw, waited_s, lived_s = random.Random(3), 0.0, 0.0
    for _ in range(TURNS):
        turn_s = job.turn_s * lognormal_factor(draw)
        # Only a pause that begins this close to the end of the turn delays it.
        meets_s = min(turn_s, job.pause_s)
        waited_s += meets_s * (job.pause_s - meets_s / 2)
        lived_s += turn_s
    return waited_s / lived_s


def best_interval_s(job: Workload) -> float:
    """Return the save interval at which pauses and redone turns cost the same.

    This is Young's formula (1974): sqrt(2 x cost x MTBF).
    """
    return math.sqrt(2 * mean_pause_delay_s(job) * job.mtbf_s)


def prompts_start_over(job: Workload) -> Cost:
    """Return the cost if a crash restarts every group that has an unfinished rollout."""
    return _cost(job, lambda ends, at_s: min(at_s, ends[-1]))


def siblings_are_kept(job: Workload) -> Cost:
    """Return the cost if finished rollouts survive a crash and the others start over."""
    return _cost(job, lambda ends, at_s: at_s if ends[-1] > at_s else 0.0)


def turns_are_kept(job: Workload, interval_s: float, *, has_log: bool = False) -> Cost:
    """Estimate the time lost to crashes and pauses with a save every `interval_s` seconds.

    After a crash, each rollout continues from its last turn in the latest snapshot, or in the log.
    """
    draw = random.Random(2)

    def redone_s(ends: TurnEnds, at_s: float) -> float:
        """Return the seconds lost in a crash at `at_s` by a rollout whose turns end at `ends`."""
        if ends[-1] <= at_s:
            return 0.0  # the loss is counted for the rollout that replaced it
        saved_at_s = at_s if has_log else at_s - draw.uniform(0, interval_s)
        saved = bisect_right(ends, saved_at_s)
        # If it began after the snapshot, the rollouts that ran in its place before are lost too.
        return at_s - (ends[saved - 1] if saved else min(0.0, saved_at_s))

    cost = _cost(job, redone_s)
    period_s = interval_s + job.pause_s  # the timer starts when a save has ended
    return Cost(cost.redone_s, min(1.0, cost.lost + mean_pause_delay_s(job) / period_s))


def _cost(job: Workload, redone_s: Redone) -> Cost:
    """Simulate crashes at random times, and return the mean work that a crash loses.

    `redone_s` gives the seconds that one rollout loses. Each group of rollouts is weighted by its
    duration, because a crash is more likely to hit a long one. Large groups are slow to simulate,
    so one sampled group is reused for several crashes.
    """
    draw = random.Random(1)
    crashes = math.ceil(GROUPS * job.siblings * job.turns / _FLEET_TURNS) or 1
    lost_s = live = 0.0
    for crash in range(GROUPS):
        if crash % crashes == 0:
            group = [_sample_rollout(job, draw) for _ in range(job.siblings)]
            lasts_s = max(ends[-1] for ends in group)
        at_s = draw.uniform(0, lasts_s)
        lost_s += lasts_s * sum(redone_s(ends, at_s) for ends in group)
        live += lasts_s * sum(ends[-1] > at_s for ends in group)
    return Cost(lost_s / live, min(1.0, lost_s / live / job.mtbf_s))


def _sample_rollout(job: Workload, draw: random.Random) -> TurnEnds:
    """Sample a random rollout, as the times at which its turns end."""
    turns = max(1, round(job.turns * lognormal_factor(draw)))
    return list(accumulate(job.turn_s * lognormal_factor(draw) for _ in range(turns)))


def lognormal_factor(draw: random.Random) -> float:
    """Return a random log-normal factor whose mean is 1."""
    return draw.lognormvariate(-SPREAD * SPREAD / 2, SPREAD)
