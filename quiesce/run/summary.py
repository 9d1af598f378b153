"""The statistics of a run, as it prints them and as `summary.json` holds them."""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from quiesce.jobs.reporting.scores import (
    OUTAGE_ENDS,
    UNCOUNTED_ENDS,
    Samples,
    TaskMean,
    gives_rewards,
    mean_of,
)
from quiesce.monitoring.restarts import RestartAccount, describe_redone, restart_lines
from quiesce.participants.gym.protocol.ends import LEFT_OUT
from quiesce.run.rollout_result import PROVENANCE, RolloutResult
from quiesce.storage.disk.line_file import write_atomically
from quiesce.util.logs import counted

SUMMARY_FILE = "summary.json"
CHOSEN_FILE = "chosen.json"
MAX_VALUES = 20  # of each provenance column, in a summary
SHOWN_VALUES = 4
OTHERS = "others"
# The lines about restarts say this exactly, so only `summary.json` has the shares of these marks.
_UNPRINTED_MARKS = ("restored", "regenerated")


class _Score:
    """The mean reward and pass@k of the tasks so far. A task weighs as much as its samples."""

    def __init__(self, samples: int, pass_reward: float, failed_reward: float) -> None:
        self._pass_reward = pass_reward
        self._failed_reward = failed_reward
        self.reward = TaskMean()
        self.failures = 0
        self.unscored = 0
        powers = (2**power for power in range(samples.bit_length()))
        self._passes = dict.fromkeys(sorted({*powers, samples}), 0.0)
        self._pass_counts = Counter[int]()

    def add(self, samples: Samples) -> None:
        self.failures += samples.failures
        self.unscored += samples.unscored
        if count := len(samples):
            self.reward.add(mean_of(samples.rewards(self._failed_reward)), count)
        for k in self._passes:
            if k <= count:
                self._passes[k] += count * samples.pass_at(k, self._pass_reward)
                self._pass_counts[k] += count

    @property
    def pass_at_k(self) -> dict[int, float]:
        return {k: self._passes[k] / count for k, count in self._pass_counts.items()}


class BatchSummary:
    """Sums up the results of a run, task by task, in constant memory.

    Args:
        samples: The number of rollouts of each task.
        pass_reward: The least reward with which a rollout passes.
        failed_reward: What a sample without a reward counts as. None means 0, unless a reward is
            lower. There is then no mean, because failing would raise it.

    Attributes:
        chosen: The indexes of the tasks that were asked for, or None for all. No others count.
        not_chosen: How many other tasks have results.
        count: How many samples the mean and pass@k cover.
        survivors: How many rollouts have a reward in the end.
        resampled: How many had failed, and were replaced by another attempt.
        outages: How many rollouts have no sample.
        left_out: How many rollouts their agent has left out.
    """

    def __init__(
        self, samples: int, pass_reward: float = 1.0, failed_reward: float | None = None
    ) -> None:
        self.samples = samples
        self._pass_reward = pass_reward
        self._failed_reward = failed_reward or 0.0
        self._is_chosen = failed_reward is not None
        self._lowest_reward = 0.0
        self.chosen: Collection[int] | None = None
        self.not_chosen = 0
        self.rollouts = 0
        self.count = 0
        self.survivors = 0
        self.resampled = 0
        self.outages = 0
        self.left_out = 0
        self._uncounted_retries = 0  # They count as the failures that they have replaced.
        self._replies = 0
        self._truncated_replies = 0
        self.tasks = self.failed = self.turns = self.prompt_tokens = self.generated_tokens = 0
        self.verifier_errors = 0  # failed rollouts that have a reward of their own
        self._named_sums: dict[str, float] = {}
        self.provenance = {column: Counter[str]() for column in PROVENANCE}
        self._marks = Counter[str]()
        self.skipped: Mapping[str, str] = {}  # why each task that is not played was left out
        self.restarts: Sequence[RestartAccount] = ()
        self.first_failure: RolloutResult | None = None
        self._first = _Score(samples, pass_reward, self._failed_reward)
        self._with_retries = _Score(samples, pass_reward, self._failed_reward)
        self._retried_reward = 0.0  # the sum over the rollouts that have replaced a failure
        self._survivor_reward = TaskMean()

    def covers(self, task_index: int) -> bool:
        return self.chosen is None or task_index in self.chosen

    def add(self, results: Sequence[RolloutResult]) -> None:
        """Add the results of all samples of one task to the statistics, if it is chosen."""
        if results and not self.covers(results[0].task_index):
            self.not_chosen += 1
            return
        self.tasks += 1
        self.rollouts += len(results)
        for result in results:
            self.turns += result.turns
            self.prompt_tokens += result.prompt_tokens
            self.generated_tokens += result.generated_tokens
            self.resampled += bool(result.resampled)
            self.outages += result.end in OUTAGE_ENDS
            self.left_out += result.end == LEFT_OUT
            self._replies += result.replies
            self._truncated_replies += result.truncated_replies
            for mark in result.all_marks():
                self._marks[mark] += 1
            if result.failed:
                self.failed += 1
                self.verifier_errors += result.reward is not None
                self.first_failure = self.first_failure or result
            self._count_provenance(result)
            if result.resampled:
                reward = self._failed_reward if result.reward is None else result.reward
                self._retried_reward += reward
                self._uncounted_retries += result.end in UNCOUNTED_ENDS
            else:
                self._count_named_rewards(result)
        samples = Samples.of(results)
        self.count += len(samples)
        self.survivors += len(samples.survivors)
        self._lowest_reward = min([self._lowest_reward, *samples.survivors])
        self._first.add(samples)
        self._with_retries.add(Samples.of(map(_as_first_attempt, results)))
        if samples.survivors:
            self._survivor_reward.add(mean_of(samples.survivors))

    def _count_provenance(self, result: RolloutResult) -> None:
        for column, counts in self.provenance.items():
            value = getattr(result, column)
            if value or result.turns:  # A rollout that never called the model has measured none.
                fits = value in counts or len(counts) < MAX_VALUES
                counts[value if fits else OTHERS] += 1

    def known_values(self, column: str) -> list[str]:
        """Return the values of a provenance column. The lines of an earlier release have none."""
        return list(filter(None, self.provenance[column]))

    def _count_named_rewards(self, result: RolloutResult) -> None:
        named = result.verifier_field("rewards")
        if not isinstance(named, dict):
            named = {}
        for name, value in named.items():
            has_room = name in self._named_sums or len(self._named_sums) < MAX_VALUES
            if has_room and name != "reward" and isinstance(value, int | float):
                self._named_sums[name] = self._named_sums.get(name, 0.0) + value

    @property
    def named_rewards(self) -> dict[str, float]:
        """The mean of each named reward of Harbor tasks. As in Harbor, a missing one is 0."""
        return {name: total / self.count for name, total in sorted(self._named_sums.items())}

    @property
    def unscored(self) -> int:
        """How many samples have returned no reward."""
        return self._first.unscored

    @property
    def mean_reward(self) -> float | None:
        """The mean over all samples, or None if there are none or some rewards are unknown."""
        return self._mean(self._first)

    @property
    def mean_with_retries(self) -> float | None:
        """The mean over the same samples, with each retry in place of the failure before it."""
        return self._mean(self._with_retries)

    def _mean(self, score: _Score) -> float | None:
        is_known = gives_rewards(self.survivors, score.unscored) and not self._flatters(score)
        return score.reward.mean if is_known else None

    @property
    def needs_failed_reward(self) -> bool:
        """Whether the default of 0 would rank a sample without a reward above one that has one."""
        return self._flatters(self._first)

    def _flatters(self, score: _Score) -> bool:
        has_failures = bool(score.failures or score.unscored)
        return has_failures and self._lowest_reward < 0 and not self._is_chosen

    @property
    def standard_error(self) -> float | None:
        """The standard error of `mean_reward`, or None with fewer than two tasks."""
        return None if self.mean_reward is None else self._first.reward.error

    @property
    def survivor_mean(self) -> float | None:
        """The mean of the tasks' means, over only the rollouts that have a reward."""
        return self._survivor_reward.mean

    @property
    def pass_at_k(self) -> dict[int, float]:
        """The estimated pass@k for each power of two k, and for the number of samples."""
        return {} if self.mean_reward is None else self._first.pass_at_k

    @property
    def pass_at_k_with_retries(self) -> dict[int, float]:
        return {} if self.mean_with_retries is None else self._with_retries.pass_at_k

    @property
    def marks(self) -> dict[str, float]:
        """The share of rollouts with each mark that occurs."""
        return {name: count / self.rollouts for name, count in sorted(self._marks.items())}

    @property
    def truncated_reply_share(self) -> float | None:
        return self._truncated_replies / self._replies if self._replies else None

    def facts(self, costs: Mapping[str, float]) -> dict[str, Any]:
        """Return the statistics and `costs` as the content of `summary.json`."""
        return {
            "tasks": self.tasks,
            "rollouts": self.rollouts,
            "failed": self.failed,
            "skipped": len(self.skipped),
            "not_chosen": self.not_chosen,
            "unscored": self.unscored,
            "verifier_errors": self.verifier_errors,
            **{key: dict(self.provenance[column]) for column, (key, _) in PROVENANCE.items()},
            **{mark: self._marks[mark] for mark in ("went_back", "ran_again", "repeated_effects")},
            "marks": self.marks,
            "truncated_reply_share": self.truncated_reply_share,
            "count": self.count,
            "resampled": self.resampled,
            "outages": self.outages,
            "left_out": self.left_out,
            "failed_reward": self._failed_reward,
            "survivor_count": self.survivors,
            "survivor_mean": self.survivor_mean,
            "mean_reward": self.mean_reward,
            "standard_error": self.standard_error,
            "mean_with_retries": self.mean_with_retries,
            "named_rewards": self.named_rewards,
            "pass_reward": self._pass_reward,
            "pass_at_k": self.pass_at_k,
            "pass_at_k_with_retries": self.pass_at_k_with_retries,
            "turns": self.turns,
            "prompt_tokens": self.prompt_tokens,
            "generated_tokens": self.generated_tokens,
            "restarts": [restart.totals() for restart in self.restarts],
            "costs": dict(costs),
            "skipped_tasks": dict(self.skipped),
        }

    def write_chosen(self, folder: Path) -> None:
        """Record which tasks the score covers, so that a report has them even after a kill."""
        if self.chosen is None:
            (folder / CHOSEN_FILE).unlink(missing_ok=True)
        else:
            write_atomically(folder / CHOSEN_FILE, [json.dumps(sorted(self.chosen)).encode()])

    def read_chosen(self, folder: Path) -> None:
        with contextlib.suppress(FileNotFoundError, ValueError, TypeError):
            self.chosen = frozenset(json.loads((folder / CHOSEN_FILE).read_bytes()))

    def write(self, folder: Path, costs: Mapping[str, float]) -> None:
        """Replace `summary.json` atomically, so that a kill or a full disk leaves a valid file."""
        draft = folder / f"{SUMMARY_FILE}.tmp"
        draft.write_text(json.dumps(self.facts(costs), indent=2) + "\n")
        draft.replace(folder / SUMMARY_FILE)

    def lines(self, costs: Mapping[str, float]) -> Iterator[str]:
        """Yield the lines of the summary that is printed at the end of a run."""
        counts = f"{self.rollouts:,} rollouts, {self.failed:,} failed"
        if self.resampled:
            counts += f", {self.resampled:,} retried after a failure"
        yield f"tasks        {self.tasks:,} ({counts})"
        if self.skipped:
            yield (
                f"skipped      {len(self.skipped):,} more tasks, which the score leaves out; "
                f"{SUMMARY_FILE} has the reasons"
            )
        if self.not_chosen:
            yield f"not chosen   {self.not_chosen:,} more tasks have results, but are not scored"
        yield from self._score_lines()
        yield from self._provenance_lines()
        yield from restart_lines(self.restarts, "restart      ")
        if redone := describe_redone(costs, self.restarts):
            yield f"redone       {redone}"
        tokens = f"{self.prompt_tokens:,} prompt, {self.generated_tokens:,} generated"
        has_counts = self.prompt_tokens or self.generated_tokens or not self.turns
        yield f"tokens       {tokens if has_counts else 'not reported'}, in {self.turns:,} turns"
        if repeated_effects := self._marks["repeated_effects"]:
            yield (
                f"repeated     {repeated_effects:,} rollouts may have had an effect twice, "
                "which can change a reward; see the column repeated_effects"
            )
        if self.first_failure is not None:
            yield f"first error  {self.first_failure.id}: {self.first_failure.error:.300}"

    def _score_lines(self) -> Iterator[str]:
        if self.mean_reward is not None:
            error = self.standard_error
            spread = "" if error is None else f" +- {error:.2g} (standard error)"
            yield f"mean reward  {self.mean_reward:.4g}{spread}"
            passes = f"{_printed_passes(self.pass_at_k)} (reward >= {self._pass_reward:g})"
            if self.resampled:
                passes += f"; with retries {_printed_passes(self.pass_at_k_with_retries)}"
            yield f"passed       {passes}"
        elif self.needs_failed_reward:
            yield (
                f"mean reward  unknown, because a failure would count as 0 and a sample has earned "
                f"{self._lowest_reward:g}; run the same command with --failed-reward"
            )
        elif self.unscored:
            yield f"mean reward  none, because {self.unscored:,} rollouts returned no reward"
        for label, text in self.details(" (--failed-reward)").items():
            yield f"{label:<12} {text}"
        if self.verifier_errors:
            yield (
                f"verifier     gave no reward in {self.verifier_errors:,} of the failed rollouts; "
                "the mean counts them with --verifier-error-reward (default: 0)"
            )
        if named := ", ".join(f"{name} {mean:.4g}" for name, mean in self.named_rewards.items()):
            yield f"by name      {named}"

    def details(self, option: str = "") -> dict[str, str]:
        """Return, by label, what a reader must know about the samples behind the mean.

        Args:
            option: A text that follows the reward of a failure, to say what sets it.
        """
        details = {}
        if self.mean_reward is not None and (self._first.failures or self.unscored):
            kinds = {
                "failed": self._first.failures - self.resampled,
                "failed and started over": self.resampled,
                "returned no reward": self.unscored,
            }
            causes = ", ".join(f"{count:,} {what}" for what, count in kinds.items() if count)
            details["counted"] = (
                f"{sum(kinds.values()):,} of {counted(self.count, 'sample')} as reward "
                f"{self._failed_reward:g}{option}: {causes}"
            )
        if self.resampled and self.mean_with_retries is not None:
            details["with retries"] = self._describe_retries()
        if "counted" in details and 0 < self.survivors < self.count:
            details["survivors"] = (
                f"mean {self.survivor_mean:.4g} over tasks, of {self.survivors:,} with a reward"
            )
        omitted = {"by the agent": self.left_out, "lost to outages or damage": self.outages}
        if parts := [f"{counted(n, 'rollout')} {why}" for why, n in omitted.items() if n]:
            details["left out"] = ", ".join(parts)
        if self._uncounted_retries:
            details["left out"] += (
                f"; both means count {self._uncounted_retries:,} of these as failed, "
                "for an earlier attempt"
            )
        if share := self.truncated_reply_share:
            details["truncated"] = f"{100 * share:.3g}% of the replies hit their token limit"
        shares = (item for item in self.marks.items() if item[0] not in _UNPRINTED_MARKS)
        if marks := ", ".join(f"{name} {100 * share:.3g}%" for name, share in shares):
            details["marks"] = f"{marks} of the rollouts"
        return details

    def _describe_retries(self) -> str:
        """Give the mean of the rows as they are now, and its difference from `mean_reward`."""
        text = (
            f"mean {self.mean_with_retries:.4g} of the {counted(self.count, 'sample')} as they "
            f"are now; the {self.resampled:,} that started over then earned "
            f"{self._retried_reward / self.resampled:.4g} on average"
        )
        if self.mean_reward is None:
            return text
        gain = (self._retried_reward - self.resampled * self._failed_reward) / self.count
        return f"{text} instead of {self._failed_reward:g}, which adds {gain:.4g}"

    def _provenance_lines(self) -> Iterator[str]:
        for column, (_, label) in PROVENANCE.items():
            counts = self.provenance[column]
            if len(counts) == 1:
                yield f"{label:<12} {printed(*counts)}"
            elif len(known := self.known_values(column)) == 1:
                unknown = f" (not recorded for {counts['']:,} rollouts)" if counts[""] else ""
                yield f"{label:<12} {printed(*known)}{unknown}"
            elif counts:
                shown = counts.most_common(SHOWN_VALUES)
                values = "; ".join(f"{printed(value)} in {count:,}" for value, count in shown)
                more = ", and more" if len(counts) > len(shown) else ""
                yield f"{label:<12} {values} rollouts{more}"


def _as_first_attempt(result: RolloutResult) -> RolloutResult:
    """Return a retry without the failures before it, unless it has no sample that counts."""
    is_retry = result.resampled and result.end not in UNCOUNTED_ENDS
    return replace(result, resampled=0) if is_retry else result


def _printed_passes(pass_at_k: Mapping[int, float]) -> str:
    return ", ".join(f"pass@{k} {share:.3f}" for k, share in pass_at_k.items())


def printed(value: str) -> str:
    return {"": "unknown", "{}": "the server's defaults"}.get(value, value)
