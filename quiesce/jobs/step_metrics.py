"""The figures that describe a step's rollouts, as a flat dict for a logger."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from statistics import fmean, pstdev
from typing import Any

from quiesce.fsm.running.timing import now_s
from quiesce.fsm.tables.rollout import OWN_FAILURES
from quiesce.jobs.results import Group, Rollout
from quiesce.participants.controller.marks import marks_of
from quiesce.participants.gym.protocol.weights import UNKNOWN_VERSION
from quiesce.participants.rollouts.json_values import finite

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


def step_metrics(
    groups: Sequence[Group], step: int, durations_s: Sequence[float], waited_s: float
) -> dict[str, float]:
    """Return the figures of a training step, which its trainer has waited for so long."""
    tokens = Counter[int]()  # by the number of steps that their weights lag
    for row in (rollout.packed_row for group in groups for rollout in group):
        spans = zip(row.get("span_versions", ()), row.get("span_lengths", ()), strict=True)
        for version, length in spans:
            if version != UNKNOWN_VERSION and length:
                tokens[step - 1 - int(version)] += int(length)
    metrics = group_metrics(groups) | _summary("duration_s", durations_s) | {"wait_s": waited_s}
    if tokens:
        metrics["staleness/mean"] = fmean(tokens.keys(), tokens.values())
        metrics["staleness/max"] = max(tokens)
    return metrics


def group_metrics(groups: Sequence[Group]) -> dict[str, float]:
    """Return the figures of any groups. One that has no values, such as a reward, is left out."""
    rollouts = [rollout for group in groups for rollout in group]
    rows = [rollout.packed_row for rollout in rollouts]
    metrics: dict[str, float] = {"groups": len(groups), "rollouts": len(rollouts)}
    if rewards := _rewards(rollouts):
        metrics |= _summary("reward", rewards)
        metrics["reward/std"] = pstdev(rewards)
        metrics["reward/uniform_groups"] = fmean(len(set(_rewards(one))) < 2 for one in groups)
    metrics |= _summary("turns", [rollout.turns for rollout in rollouts])
    metrics |= _summary("generated_tokens", [len(row.get("token_ids", ())) for row in rows])
    longest = [max(row.get("prompt_lengths", ()), default=0) for row in rows]
    metrics |= _summary("longest_prompt_tokens", longest)
    shares = Counter(dict.fromkeys((f"ends/{end}" for end in _ENDS), 0))
    results = defaultdict[str, list[float]](list)
    for rollout in rollouts:
        shares[f"ends/{rollout.end}"] += 1
        shares.update(
            {f"marks/{name}": int(on) for name, on in marks_of(rollout.packed_row).items()}
        )
        for name, number in _numbers(rollout.result, "result"):
            results[name].append(number)
    results.pop("result/reward", None)
    metrics |= {name: count / len(rollouts) for name, count in shares.items() if rollouts}
    commonest = sorted(results, key=lambda name: -len(results[name]))[:MAX_RESULT_KEYS]
    return metrics | {name: _mean(results[name]) for name in sorted(commonest)}


def _rewards(rollouts: Iterable[Rollout]) -> list[float]:
    return [one.reward for one in rollouts if one.error is None and "reward" in one.packed_row]


def _summary(name: str, values: Sequence[float]) -> dict[str, float]:
    if not values:
        return {}
    return {f"{name}/mean": _mean(values), f"{name}/min": min(values), f"{name}/max": max(values)}


def _mean(values: Sequence[float]) -> float:
    # `fmean` raises if the sum overflows, and a figure for a logger must not end a step.
    return sum(values) / len(values)


def _numbers(value: Any, path: str) -> Iterator[tuple[str, float]]:
    """Yield the finite numbers and truth values of nested mappings, with their paths."""
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield from _numbers(item, f"{path}/{key}")
    elif (number := float(value) if isinstance(value, bool) else finite(value)) is not None:
        yield path, number
