"""The figures that describe a step's rollouts, as a flat dict for a logger."""

from __future__ import annotations

import json
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from statistics import fmean, pstdev
from typing import Any

from msgspec.structs import replace

from quiesce.fsm.running.timing import now_s
from quiesce.fsm.tables.rollout import OWN_FAILURES
from quiesce.jobs.reporting.scores import Samples, gives_rewards, mean_of
from quiesce.jobs.reporting.step_log import DroppedGroups, LoggedRollout
from quiesce.jobs.results import Group, without_left_out
from quiesce.participants.controller.marks import MARKS
from quiesce.participants.gym.protocol.ends import LEFT_OUT
from quiesce.participants.gym.protocol.weights import UNKNOWN_VERSION
from quiesce.util.json_values import finite

_ENDS = ("result", *sorted(OWN_FAILURES), "lost")
# A result may be a table keyed by something of its task, which no dashboard could show.
MAX_RESULT_KEYS = 100


class Durations:
    """How long the last attempt of each rollout took, if it began in this process."""

    def __init__(self) -> None:
        self._began_s: dict[str, float] = {}
        self._took_s: dict[str, float] = {}

    def begin(self, rollout_id: str) -> None:
        self._began_s[rollout_id] = now_s()

    def end(self, rollout_id: str) -> None:
        if (began_s := self._began_s.pop(rollout_id, None)) is not None:
            self._took_s[rollout_id] = now_s() - began_s

    def take(self, groups: Sequence[Group], is_known: Callable[[str], object]) -> list[float]:
        """Return the durations of these rollouts. Forget them, and those that were dropped."""
        ids = [rollout.id for group in groups for rollout in group]
        taken = [self._took_s.pop(name) for name in ids if name in self._took_s]
        for times in (self._began_s, self._took_s):
            for name in [name for name in times if not is_known(name)]:
                del times[name]
        return taken


def timing_metrics(
    groups: Sequence[Group], step: int, durations_s: Sequence[float], waited_s: float
) -> dict[str, float]:
    """Return the staleness and durations of a step, which its trainer has waited for so long."""
    tokens = Counter[int]()  # by the number of steps that their weights lag
    for row in (rollout.packed_row for group in groups for rollout in group):
        spans = zip(row.get("span_versions", ()), row.get("span_lengths", ()), strict=True)
        for version, length in spans:
            if version != UNKNOWN_VERSION and length:
                tokens[step - 1 - int(version)] += int(length)
    metrics = _summary("duration_s", durations_s) | {"wait_s": waited_s}
    if tokens:
        metrics["staleness/mean"] = fmean(tokens.keys(), tokens.values())
        metrics["staleness/max"] = max(tokens)
    return metrics


def group_metrics(
    groups: Sequence[Group],
    failed_reward: float | None,
    dropped: DroppedGroups,
    *,
    is_filtered: bool = False,
) -> dict[str, float]:
    """Return the figures of any groups. One that has no values, such as a reward, is left out.

    Without a `failed_reward`, the figures of rewards that would need it are NaN.
    """
    logged = [[LoggedRollout.of(rollout) for rollout in group] for group in groups]
    metrics = _outcomes(logged, dropped.given_up, failed_reward)
    if is_filtered or dropped.rejected:
        unfiltered = _outcomes(logged + dropped.rejected, dropped.given_up, failed_reward)
        metrics |= {f"unfiltered/{name}": value for name, value in unfiltered.items()}
    returned = list(chain(*without_left_out(groups)))
    longest = [max(one.packed_row.get("prompt_lengths", ()), default=0) for one in returned]
    metrics |= _summary("longest_prompt_tokens", longest)
    results = defaultdict[str, list[float]](list)
    for rollout in returned:
        for name, number in _numbers(json.loads(rollout.packed_row["result"]), "result"):
            results[name].append(number)
    results.pop("result/reward", None)
    commonest = sorted(results, key=lambda name: -len(results[name]))[:MAX_RESULT_KEYS]
    return metrics | {name: mean_of(results[name]) for name in sorted(commonest)}


def _outcomes(
    groups: list[list[LoggedRollout]],
    given_up: list[list[LoggedRollout]],
    failed_reward: float | None,
) -> dict[str, float]:
    rollouts = [rollout for rollout in chain(*groups) if rollout.end != LEFT_OUT]
    sampled = list(chain(*groups, *given_up))
    metrics: dict[str, float] = {"groups": len(groups), "rollouts": len(rollouts)}
    metrics[LEFT_OUT] = sum(rollout.end == LEFT_OUT for rollout in sampled)
    samples = Samples.of(sampled)
    if samples and gives_rewards(len(samples.survivors), samples.unscored):
        rewards = samples.rewards(failed_reward or 0.0)
        figures = _summary("reward", rewards) | {"reward/std": pstdev(rewards)}
        is_known = failed_reward is not None or len(samples.scored) == len(samples)
        metrics |= figures if is_known else dict.fromkeys(figures, math.nan)
        metrics["reward/count"] = len(samples)
        metrics["reward/survivor_count"] = len(samples.survivors)
        if samples.survivors:
            metrics["reward/survivor_mean"] = mean_of(samples.survivors)
        # A discarded attempt gives the trainer no signal.
        trained = (Samples.of(replace(one, resampled=0) for one in group) for group in groups)
        metrics["reward/uniform_groups"] = fmean(
            len(set(group.rewards(failed_reward or 0.0))) < 2 for group in trained
        )
    if replies := sum(one.replies for one in sampled):
        metrics["truncated_reply_share"] = sum(one.truncated_replies for one in sampled) / replies
    metrics |= _summary("turns", [rollout.turns for rollout in rollouts])
    metrics |= _summary("generated_tokens", [rollout.tokens for rollout in rollouts])
    counts = Counter({f"ends/{end}": 0 for end in _ENDS} | {f"marks/{name}": 0 for name in MARKS})
    for rollout in rollouts:
        counts.update([f"ends/{rollout.end}", *(f"marks/{name}" for name in rollout.marks)])
    return metrics | {name: count / len(rollouts) for name, count in counts.items() if rollouts}


def _summary(name: str, values: Sequence[float]) -> dict[str, float]:
    if not values:
        return {}
    return {f"{name}/mean": mean_of(values), f"{name}/min": min(values), f"{name}/max": max(values)}


def _numbers(value: Any, path: str) -> Iterator[tuple[str, float]]:
    """Yield the finite numbers and truth values of nested mappings, with their paths."""
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield from _numbers(item, f"{path}/{key}")
    elif (number := float(value) if isinstance(value, bool) else finite(value)) is not None:
        yield path, number
