"""How often to save, and what a crash costs: arithmetic on a fleet of made-up rollouts.

Rollouts run all the time, siblings of a group begin together, turns and their number scatter as
they do in agentic tasks (log-normal). Nothing here looks at a real job.
"""

from __future__ import annotations

import math
import random
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate
from statistics import mean

from attrs import frozen

GROUPS, TURNS = 400, 10_000  # more of them change the third digit
_FLEET_TURNS = 1_000_000  # the most that one estimate simulates
_DRAIN_TURNS = 50_000  # that `drain_s` simulates
WRITE_S = 0.5  # a pause without its drain
SPREAD = 0.5  # of a turn's length, and of the number of turns: sigma of the logarithm

Rollout = Sequence[float]  # when each of its turns ended, in seconds since its group began
Redone = Callable[[Rollout, float], float]  # seconds lost by a crash so long after that


@frozen
class Job:
    """turn_s: model call and tools. mtbf_s: between crashes of the whole job. pause_s: from the
    first rollout that is held to the last that goes on. Its default fits `drain="none"`; with
    `drain="calls"`, add `drain_s`. siblings: rollouts of one prompt."""

    turn_s: float
    turns: int
    mtbf_s: float
    pause_s: float = WRITE_S
    siblings: int = 8


@frozen
class Cost:
    """redone_s: of a rollout after one crash. lost: share of all time, pauses included; 1 when
    crashes come faster than the work can be redone."""

    redone_s: float
    lost: float


def drain_s(turn_s: float, rollouts: int) -> float:
    """Return how long a save with `drain="calls"` waits, on average, for the last of so many turns
    in flight. It is several turns long, because a save is more likely to meet a long turn."""
    draw = random.Random(4)

    def remaining() -> float:
        # Weighting a log-normal length by itself multiplies it by exp(sigma ** 2).
        return scattered(draw) * math.exp(SPREAD * SPREAD) * draw.random()

    saves = max(1, _DRAIN_TURNS // rollouts)
    return turn_s * mean(max(remaining() for _ in range(rollouts)) for _ in range(saves))


def waited_s(job: Job) -> float:
    """What a pause costs a rollout on average. The model goes on with calls that are under way, so
    that only who gets an answer before the pause is over waits, for the rest of it."""
    draw, waited_s, lived_s = random.Random(3), 0.0, 0.0
    for _ in range(TURNS):
        turn_s = job.turn_s * scattered(draw)
        meets_s = min(turn_s, job.pause_s)  # before its end: a pause that begins then is felt
        waited_s += meets_s * (job.pause_s - meets_s / 2)
        lived_s += turn_s
    return waited_s / lived_s


def best_interval_s(job: Job) -> float:
    """Where pauses and redone turns cost the same (Young, 1974: sqrt(2 x cost x MTBF))."""
    return math.sqrt(2 * waited_s(job) * job.mtbf_s)


def prompts_start_over(job: Job) -> Cost:
    """A group of which one sibling is unfinished is done again as a whole."""
    return _cost(job, lambda ends, at_s: min(at_s, ends[-1]))


def siblings_are_kept(job: Job) -> Cost:
    """What has finished is kept, and the others begin again."""
    return _cost(job, lambda ends, at_s: at_s if ends[-1] > at_s else 0.0)


def turns_are_kept(job: Job, interval_s: float) -> Cost:
    """A rollout goes on after the last turn that had ended when the last snapshot was taken."""
    draw = random.Random(2)

    def redone_s(ends: Rollout, at_s: float) -> float:
        if ends[-1] <= at_s:
            return 0.0  # the rollout that took its place accounts for it
        saved_at_s = at_s - draw.uniform(0, interval_s)
        saved = bisect_right(ends, saved_at_s)
        # If it began after the snapshot, the rollouts that ran in its place before are lost too.
        return at_s - (ends[saved - 1] if saved else min(0.0, saved_at_s))

    cost = _cost(job, redone_s)
    period_s = interval_s + job.pause_s  # the timer starts when a save has ended
    return Cost(cost.redone_s, min(1.0, cost.lost + waited_s(job) / period_s))


def _cost(job: Job, redone_s: Redone) -> Cost:
    """A crash is more likely to hit a long group, so each is weighted by its duration. Large
    groups are slow to simulate: fewer are drawn, and each is hit several times."""
    draw = random.Random(1)
    crashes = math.ceil(GROUPS * job.siblings * job.turns / _FLEET_TURNS) or 1
    lost_s = live = 0.0
    for crash in range(GROUPS):
        if crash % crashes == 0:
            group = [_rollout(job, draw) for _ in range(job.siblings)]
            lasts_s = max(ends[-1] for ends in group)
        at_s = draw.uniform(0, lasts_s)
        lost_s += lasts_s * sum(redone_s(ends, at_s) for ends in group)
        live += lasts_s * sum(ends[-1] > at_s for ends in group)
    return Cost(lost_s / live, min(1.0, lost_s / live / job.mtbf_s))


def _rollout(job: Job, draw: random.Random) -> Rollout:
    turns = max(1, round(job.turns * scattered(draw)))
    return list(accumulate(job.turn_s * scattered(draw) for _ in range(turns)))


def scattered(draw: random.Random) -> float:
    """How much longer than the average something is: around 1."""
    return draw.lognormvariate(-SPREAD * SPREAD / 2, SPREAD)
