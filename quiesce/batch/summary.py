"""The statistics of a run, as it prints them and as `summary.json` holds them."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from quiesce.batch.rollout_result import PROVENANCE, RolloutResult

SUMMARY_FILE = "summary.json"
MAX_VALUES = 20  # of each provenance column, in a summary
SHOWN_VALUES = 4
OTHERS = "others"


class BatchSummary:
    """Sums up the results of a run, task by task, in constant memory.

    Args:
        samples: The number of rollouts of each task.
        pass_reward: The least reward with which a rollout passes.
    """

    def __init__(self, samples: int, pass_reward: float = 1.0) -> None:
        self.samples, self._pass_reward = samples, pass_reward
        self.tasks = self.failed = self.turns = self.prompt_tokens = self.generated_tokens = 0
        self.unscored = 0
        self.verifier_errors = 0  # failed rollouts that have a reward, and so are in the mean
        self._named_sums: dict[str, float] = {}
        self._verified = 0  # the rollouts over which those are averaged
        self.provenance = {column: Counter[str]() for column in PROVENANCE}
        self.went_back = 0
        self.ran_again = 0
        self.repeated_effects = 0
        self.skipped: Mapping[str, str] = {}  # why each task that is not played was left out
        self.first_failure: RolloutResult | None = None
        self._scored_tasks, self._mean, self._squares = 0, 0.0, 0.0
        powers = (2**power for power in range(samples.bit_length()))
        self._passes = dict.fromkeys(sorted({*powers, samples}), 0.0)

    def add(self, results: Sequence[RolloutResult]) -> None:
        """Add the results of all samples of one task to the statistics."""
        self.tasks += 1
        for result in results:
            self.turns += result.turns
            self.prompt_tokens += result.prompt_tokens
            self.generated_tokens += result.generated_tokens
            self.went_back += result.went_back
            self.ran_again += result.ran_again
            self.repeated_effects += result.repeated_effects
            if result.failed:
                self.failed += 1
                self.verifier_errors += result.reward is not None
                self.first_failure = self.first_failure or result
            elif result.reward is None:
                self.unscored += 1
            self._count_provenance(result)
            self._count_named_rewards(result)
        rewards = [result.reward for result in results if result.reward is not None]
        if rewards:
            # The samples of a task are correlated, so the task is the unit (Welford's method).
            mean = math.fsum(rewards) / len(rewards)
            self._scored_tasks += 1
            delta = mean - self._mean
            self._mean += delta / self._scored_tasks
            self._squares += delta * (mean - self._mean)
        if passed := sum(reward >= self._pass_reward for reward in rewards):
            # The unbiased estimator of Chen et al. (2021), arXiv:2107.03374.
            for k in self._passes:
                self._passes[k] += 1 - math.comb(self.samples - passed, k) / math.comb(
                    self.samples, k
                )

    def _count_provenance(self, result: RolloutResult) -> None:
        for column, counts in self.provenance.items():
            value = getattr(result, column)
            if value or result.turns:  # A rollout that never called the model has measured none.
                fits = value in counts or len(counts) < MAX_VALUES
                counts[value if fits else OTHERS] += 1

    def _count_named_rewards(self, result: RolloutResult) -> None:
        named = result.verifier_field("rewards")
        if not isinstance(named, dict):
            named = {}
        self._verified += bool(named) or result.reward is not None
        for name, value in named.items():
            has_room = name in self._named_sums or len(self._named_sums) < MAX_VALUES
            if has_room and name != "reward" and isinstance(value, int | float):
                self._named_sums[name] = self._named_sums.get(name, 0.0) + value

    @property
    def named_rewards(self) -> dict[str, float]:
        """The mean of each named reward of Harbor tasks. As in Harbor, a missing one is 0."""
        return {name: total / self._verified for name, total in sorted(self._named_sums.items())}

    @property
    def mean_reward(self) -> float | None:
        """The mean of the tasks' mean rewards, or None if no task has a reward."""
        return self._mean if self._scored_tasks else None

    @property
    def standard_error(self) -> float | None:
        """The standard error of `mean_reward`, or None with fewer than two scored tasks."""
        count = self._scored_tasks
        return math.sqrt(self._squares / (count - 1) / count) if count > 1 else None

    @property
    def pass_at_k(self) -> dict[int, float]:
        """The estimated pass@k for each power of two k, and for the number of samples."""
        passes = self._passes if self._scored_tasks else {}
        return {k: total / self.tasks for k, total in passes.items()}

    def facts(self, costs: Mapping[str, float]) -> dict[str, Any]:
        """Return the statistics and `costs` as the content of `summary.json`."""
        return {
            "tasks": self.tasks,
            "rollouts": self.tasks * self.samples,
            "failed": self.failed,
            "skipped": len(self.skipped),
            "unscored": self.unscored,
            "verifier_errors": self.verifier_errors,
            **{key: dict(self.provenance[column]) for column, (key, _) in PROVENANCE.items()},
            "went_back": self.went_back,
            "ran_again": self.ran_again,
            "repeated_effects": self.repeated_effects,
            "mean_reward": self.mean_reward,
            "standard_error": self.standard_error,
            "named_rewards": self.named_rewards,
            "pass_reward": self._pass_reward,
            "pass_at_k": self.pass_at_k,
            "turns": self.turns,
            "prompt_tokens": self.prompt_tokens,
            "generated_tokens": self.generated_tokens,
            "costs": dict(costs),
            "skipped_tasks": dict(self.skipped),
        }

    def write(self, folder: Path, costs: Mapping[str, float]) -> None:
        """Replace `summary.json` atomically, so that a kill or a full disk leaves a valid file."""
        draft = folder / f"{SUMMARY_FILE}.tmp"
        draft.write_text(json.dumps(self.facts(costs), indent=2) + "\n")
        draft.replace(folder / SUMMARY_FILE)

    def lines(self, costs: Mapping[str, float]) -> Iterator[str]:
        """Yield the lines of the summary that is printed at the end of a run."""
        rollouts = self.tasks * self.samples
        yield f"tasks        {self.tasks:,} ({rollouts:,} rollouts, {self.failed:,} failed)"
        if self.skipped:
            yield (
                f"skipped      {len(self.skipped):,} more tasks, which the score leaves out; "
                f"{SUMMARY_FILE} has the reasons"
            )
        if self.mean_reward is not None:
            error = self.standard_error
            spread = "" if error is None else f" +- {error:.2g} (standard error)"
            yield f"mean reward  {self.mean_reward:.4g}{spread}{self._describe_left_out()}"
            passes = ", ".join(f"pass@{k} {share:.3f}" for k, share in self.pass_at_k.items())
            yield f"passed       {passes} (reward >= {self._pass_reward:g})"
        elif self.unscored:
            yield f"mean reward  none, because {self.unscored:,} rollouts returned no reward"
        if self.verifier_errors:
            yield (
                f"verifier     gave no reward in {self.verifier_errors:,} of the failed rollouts; "
                "the mean counts them with --verifier-error-reward (default: 0)"
            )
        if named := ", ".join(f"{name} {mean:.4g}" for name, mean in self.named_rewards.items()):
            yield f"by name      {named}"
        yield from self._provenance_lines()
        tokens = f"{self.prompt_tokens:,} prompt, {self.generated_tokens:,} generated"
        has_counts = self.prompt_tokens or self.generated_tokens or not self.turns
        yield f"tokens       {tokens if has_counts else 'not reported'}, in {self.turns:,} turns"
        turns, start_overs = int(costs["turns_redone"]), int(costs["start_overs"])
        if turns or start_overs or self.went_back:
            lost = {"started over": start_overs, "went back to an earlier turn": self.went_back}
            ways = (f"; {count:,} rollouts {how}" for how, count in lost.items() if count)
            yield f"redone       at least {turns:,} turns{''.join(ways)}"
        elif not (self.ran_again or self.repeated_effects):
            yield "redone       none recorded"
        if self.ran_again:
            yield f"ran again    {self.ran_again:,} rollouts, with saved replies for equal requests"
        if self.repeated_effects:
            yield (
                f"repeated     {self.repeated_effects:,} rollouts may have had an effect twice, "
                "which can change a reward; see the column repeated_effects"
            )
        if self.first_failure is not None:
            yield f"first error  {self.first_failure.id}: {self.first_failure.error:.300}"

    def _describe_left_out(self) -> str:
        """Say which rollouts the mean lacks."""
        failed = self.failed - self.verifier_errors
        counts = {"failed": failed, "have no reward": self.unscored}
        reasons = " and ".join(f"{count:,} {what}" for what, count in counts.items() if count)
        rollouts = self.tasks * self.samples
        scored = rollouts - failed - self.unscored
        return reasons and f", of {scored:,} of {rollouts:,} rollouts; {reasons}"

    def _provenance_lines(self) -> Iterator[str]:
        for column, (_, label) in PROVENANCE.items():
            counts = self.provenance[column]
            if len(counts) == 1:
                yield f"{label:<12} {printed(*counts)}"
            elif counts:
                shown = counts.most_common(SHOWN_VALUES)
                values = "; ".join(f"{printed(value)} in {count:,}" for value, count in shown)
                more = ", and more" if len(counts) > len(shown) else ""
                yield f"{label:<12} MIXED: {values} rollouts{more}"


def printed(value: str) -> str:
    return {"": "unknown", "{}": "the server's defaults"}.get(value, value)
