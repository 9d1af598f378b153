"""The results of a run: their statistics, and the file that decides which tasks are done."""

from __future__ import annotations

import codecs
import contextlib
import json
import math
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec

from quiesce.fsm.ports.logs import logger
from quiesce.jobs.errors import JobError
from quiesce.participants.gym.protocol.merge import join_names
from quiesce.storage.disk.line_file import LineFile

log = logger("quiesce.run")

SUMMARY_FILE = "summary.json"

RESULTS_FILE = "results.jsonl"
RETRIED_FILE = "retried.jsonl"
MARKS = ("ran_again", "repeated_effects", "regenerated", "went_back")
# The columns that say what was measured, with their keys in the summary and their printed labels.
PROVENANCE = {
    "model": ("models", "model"),
    "sampling": ("sampling", "sampling"),
    "agent_digest": ("agent_digests", "agent code"),
}
# The columns that earlier releases did not write, with their values for such lines.
_NEWER_COLUMNS = {
    "end": "",
    "attempts": 1,
    **dict.fromkeys(MARKS, False),
    **dict.fromkeys(PROVENANCE, ""),
}
MAX_VALUES = 20  # of each provenance column, in a summary
SHOWN_VALUES = 4
OTHERS = "others"
DAMAGED = "damaged"  # the `end` of a result that stands in for a lost line
MAX_TASKS = 1 << 32
# Hugging Face `datasets` takes the type of each column from the first 10 MB of a file.
MAX_UNSCORED_START_BYTES = 8 << 20


class RolloutResult(msgspec.Struct, kw_only=True):
    """One line of `results.jsonl`.

    Each column has one type, because Arrow cannot load a file whose types change from line to line.
    So `task` and `result`, which may have any shape, are JSON texts.
    """

    id: str
    task_index: int
    sample: int
    status: str  # "ok" or "failed"
    reward: float | None = None
    end: str = ""
    error: str = ""
    attempts: int = 1
    turns: int = 0
    prompt_tokens: int = 0
    generated_tokens: int = 0
    ran_again: bool = False
    repeated_effects: bool = False
    regenerated: bool = False
    went_back: bool = False
    model: str = ""
    sampling: str = ""
    agent_digest: str = ""
    task: str
    result: str = "null"

    def __post_init__(self) -> None:
        # A failed verifier is an error to report, although its reward still counts in the mean.
        if not self.failed and (error := self.verifier_field("verifier_error")):
            self.status = "failed"
            self.error = f"The verifier gave no reward. {error}"

    def verifier_field(self, name: str) -> Any:
        """Return a field of the result of a Harbor task's verifier, or None."""
        if '"verifier_' not in self.result or '"harbor_task"' not in self.task:
            return None
        result = json.loads(self.result)
        return result.get(name) if isinstance(result, dict) else None

    @property
    def failed(self) -> bool:
        return self.status != "ok"


_DECODER = msgspec.json.Decoder(RolloutResult)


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
                yield f"{label:<12} {_printed(*counts)}"
            elif counts:
                shown = counts.most_common(SHOWN_VALUES)
                values = "; ".join(f"{_printed(value)} in {count:,}" for value, count in shown)
                more = ", and more" if len(counts) > len(shown) else ""
                yield f"{label:<12} MIXED: {values} rollouts{more}"


def _printed(value: str) -> str:
    return {"": "unknown", "{}": "the server's defaults"}.get(value, value)


class IndexSet(Collection[int]):
    """A set of task indexes that takes one bit for each."""

    def __init__(self) -> None:
        self._bits, self._count = bytearray(), 0
        self.end = 0  # one more than the highest member

    def add(self, index: int) -> None:
        if index >= self.end:
            self.end = index + 1
            if (missing := index // 8 + 1 - len(self._bits)) > 0:
                self._bits.extend(bytes(missing))
        elif index in self:
            return
        self._count += 1
        self._bits[index // 8] |= 1 << index % 8

    def __contains__(self, index: object) -> bool:
        is_inside = isinstance(index, int) and 0 <= index < self.end
        return (
            isinstance(index, int) and is_inside and bool(self._bits[index // 8] >> index % 8 & 1)
        )

    def __iter__(self) -> Iterator[int]:
        return filter(self.__contains__, range(self.end))

    def __len__(self) -> int:
        return self._count


class ResultsFile:
    """`results.jsonl`, with one line per rollout. A task is finished once its lines are there.

    The results of each task are appended together, and only once. With `retry_failed`, the tasks
    that have a failed rollout move to `retried.jsonl`, and return once those were played again. So
    do the tasks that have lost a line to damage (F13.4).

    Raises:
        JobError: The file has lines that a run did not write.
    """

    def __init__(
        self,
        folder: Path,
        summary: BatchSummary,
        *,
        retry_failed: bool = False,
        chosen: Container[int] | None = None,
    ) -> None:
        self._file, self.summary, self.finished = (
            LineFile(folder / RESULTS_FILE),
            summary,
            IndexSet(),
        )
        self._unscored_start_bytes = 0
        self._lacks_columns = False  # An earlier release began the file.
        self._retried = LineFile(folder / RETRIED_FILE)
        self._retried_at: dict[
            int, tuple[int, int]
        ] = {}  # the offset and size of each task's lines

        def is_retried(results: Sequence[RolloutResult]) -> bool:
            is_chosen = chosen is None or results[0].task_index in chosen
            return has_damage(results) or (retry_failed and is_chosen and _has_failure(results))

        try:
            self._file.open()
            flaws: list[int] = []
            has_retries = False
            for data, results in read_tasks(self._file, summary.samples, IndexSet(), flaws.append):
                self._lacks_columns |= b'"agent_digest":' not in data
                if is_retried(results):
                    has_retries = True
                else:
                    self._count(data, results)
            if flaws:
                warn_of_damage(self._file, flaws, self._file.back_up(f"{DAMAGED}-"))
            if flaws or has_retries:
                self._set_aside(is_retried)
            if self._retried.path.exists():
                self._find_retried()
        except BaseException:
            self._file.close()
            self._retried.close()
            raise

    def _set_aside(self, is_retried: Callable[[Sequence[RolloutResult]], bool]) -> None:
        self._open_retried()
        moved = (data for data, results in self._tasks() if is_retried(results))
        self._retried.replace(chain(self._retried.lines(), moved))
        self._file.replace(data for data, results in self._tasks() if not is_retried(results))

    def _open_retried(self) -> None:
        """Open `retried.jsonl`, and repair it, so that each task's lines can be read by offset."""
        file = self._retried
        file.open()
        flaws: list[int] = []
        for _ in read_tasks(file, self.summary.samples, on_flaw=flaws.append):
            pass
        if flaws:
            warn_of_damage(file, flaws, file.back_up(f"{DAMAGED}-"))
            file.replace(data for data, _ in read_tasks(file, self.summary.samples))

    def _find_retried(self) -> None:
        self._open_retried()
        offset = 0
        for data, results in read_tasks(self._retried, self.summary.samples):
            if results[0].task_index not in self.finished:
                self._retried_at[results[0].task_index] = offset, len(data)
            offset += len(data)

    @property
    def being_retried(self) -> Collection[int]:
        """The tasks whose results are missing from the file until they are played again."""
        return self._retried_at.keys()

    def cancel_retries(self) -> None:
        """Return the tasks that are being retried to the file, with their earlier results."""
        for index in list(self._retried_at):
            results = self._before_retry(index)
            data = encoded(results)
            self._file.append(data)
            self._count(data, results)
            del self._retried_at[index]

    def _before_retry(self, index: int) -> list[RolloutResult]:
        place = self._retried_at.get(index)
        return _DECODER.decode_lines(self._retried.read(*place)) if place else []

    def samples_to_play(self, index: int) -> list[int]:
        """Return a task's damaged samples, or else those that are being retried, or else all."""
        earlier = self._before_retry(index)
        damaged = [result.sample for result in earlier if result.end == DAMAGED]
        failed = [result.sample for result in earlier if result.failed]
        return damaged or failed or list(range(self.summary.samples))

    def accepts(self, index: int, samples: Sequence[int]) -> bool:
        """Return whether saved rollouts with these sample numbers would complete the task."""
        lacking = self.samples_to_play(index)
        if has_damage(self._before_retry(index)):  # A crash may have torn these rollouts' lines.
            return set(samples) >= set(lacking)
        return index not in self.finished and samples == lacking

    def add(self, results: Sequence[RolloutResult]) -> None:
        """Append the results of a task's `samples_to_play`, unless the file has that task.

        They reach the disk with `flush` or `close`.
        """
        index = results[0].task_index
        if index in self.finished:
            return
        by_sample = {result.sample: result for result in results}
        played = self.samples_to_play(index)
        for earlier in self._before_retry(index):
            if earlier.sample not in played:
                by_sample[earlier.sample] = earlier
            elif earlier.end != DAMAGED:
                again = by_sample[earlier.sample]
                again.attempts = max(again.attempts, earlier.attempts + 1)
        results = [by_sample[sample] for sample in range(self.summary.samples)]
        if self._lacks_columns:  # `datasets` refuses columns that appear late.
            self._file.replace(map(_with_newer_columns, self._file.lines()))
            self._lacks_columns = False
        data = encoded(results)
        self._file.append(data)
        unmixed = [column for column, counts in self.summary.provenance.items() if len(counts) < 2]
        self._count(data, results)
        self._retried_at.pop(index, None)
        for column in unmixed:
            if len(values := self.summary.provenance[column]) > 1:
                log.warning(
                    "The score now mixes rollouts that differ in their %s: %s. The column %s tells "
                    "them apart. If you did not intend that, use another --out.",
                    PROVENANCE[column][1],
                    " and ".join(map(_printed, values)),
                    column,
                )

    def move_a_reward_to_the_start(self) -> None:
        """Move the first task with a reward to the top, if it is too far down in the file.

        Otherwise Hugging Face `datasets` would infer that the reward column is empty.
        """
        is_late = self._unscored_start_bytes > MAX_UNSCORED_START_BYTES
        if is_late and self.summary.mean_reward is not None:
            self._file.sync()
            first = next(data for data, results in self._tasks() if _has_reward(results))
            self._file.replace(chain([first], (data for data, _ in self._tasks() if data != first)))
            self._unscored_start_bytes = 0

    async def flush(self) -> None:
        """Wait until the added results are durable."""
        await self._file.flush()

    def close(self) -> None:
        """Close the file, and remove the tasks that have returned to it from `retried.jsonl`."""
        with contextlib.closing(self._file), contextlib.closing(self._retried):
            self._file.sync()
            if self._retried.path.exists():
                self._retried.replace(self._retried.read(*at) for at in self._retried_at.values())
                if not self._retried_at:
                    self._retried.path.unlink()

    def _count(self, data: bytes, results: Sequence[RolloutResult]) -> None:
        """Mark a task as finished, and add its results to the summary.

        `data` is the same results as they are encoded in the file.
        """
        self.finished.add(results[0].task_index)
        self.summary.add(results)
        if self.summary.mean_reward is None:
            self._unscored_start_bytes += len(data)

    def _tasks(self) -> Iterator[tuple[bytes, list[RolloutResult]]]:
        """Yield the tasks of `results.jsonl`, as `read_tasks` does, and check that none repeats."""
        return read_tasks(self._file, self.summary.samples, seen=IndexSet())


def read_tasks(
    file: LineFile,
    samples: int,
    seen: IndexSet | None = None,
    on_flaw: Callable[[int], None] = lambda _: None,
) -> Iterator[tuple[bytes, list[RolloutResult]]]:
    """Yield each task's results, as raw lines and parsed, without changing the file.

    A sample whose line is lost gets a failed result that ends as `DAMAGED`. `on_flaw` gets the
    number of each line at which the file differs from what is yielded.

    Raises:
        JobError: A line was edited, or its task is in `seen`, to which every task is added.
    """
    task: dict[int, tuple[bytes, RolloutResult]] = {}  # by sample
    last: RolloutResult | None = None
    number = 0

    def completed(sibling: RolloutResult) -> tuple[bytes, list[RolloutResult]]:
        if len(task) < samples:
            on_flaw(number)
        pairs = [task.get(sample) or _stand_in(sibling, sample) for sample in range(samples)]
        task.clear()
        if seen is not None:
            seen.add(sibling.task_index)
        return b"".join([line for line, _ in pairs]), [result for _, result in pairs]

    for at, line, result in _intact_results(file, on_flaw):
        if last and (result.task_index != last.task_index or result.sample <= last.sample):
            yield completed(last)
        number = at
        if not (0 <= result.task_index < MAX_TASKS and 0 <= result.sample < samples):
            raise _edited(file, number, "its task_index or its sample is out of range")
        if result.task_index in (seen or ()):
            why = "its task_index is repeated, or that task's samples are not on consecutive lines"
            raise _edited(file, number, why)
        task[result.sample] = line, result
        last = result
    if last:
        yield completed(last)


def _intact_results(
    file: LineFile, on_flaw: Callable[[int], None]
) -> Iterator[tuple[int, bytes, RolloutResult]]:
    """Yield each line that is still JSON, with its number and its result."""
    number = 0
    has_any = False
    for number, raw in enumerate(file.lines(), 1):
        line = b""
        # After a power cut, zeros can stand for what never reached the disk, even a newline.
        for piece in filter(None, raw.removeprefix(codecs.BOM_UTF8).split(b"\0")):
            try:
                result = _DECODER.decode(piece)
            except ValueError as error:
                if _is_json_object(piece):
                    raise _edited(file, number, str(error)) from None
                continue
            has_any = True
            line = piece if piece.endswith(b"\n") else piece + b"\n"
            yield number, line, result
        if line != raw:
            on_flaw(number)
    if number > 1 and not has_any:
        raise JobError(
            f"No line of {file.path} is a result. If it was edited, save it as JSON Lines in "
            "UTF-8. Otherwise move it away to play all tasks again."
        )


def _is_json_object(data: bytes) -> bool:
    with contextlib.suppress(ValueError, RecursionError):
        return isinstance(json.loads(data), dict)
    return False


def _stand_in(sibling: RolloutResult, sample: int) -> tuple[bytes, RolloutResult]:
    result = RolloutResult(
        id=f"p{sibling.task_index}_g{sample}",
        task_index=sibling.task_index,
        sample=sample,
        status="failed",
        end=DAMAGED,
        error="Its line was damaged. The next `quiesce run` plays it again.",
        task=sibling.task,
    )
    return encoded([result]), result


def _edited(file: LineFile, number: int, why: str) -> JobError:
    return JobError(
        f"{file.path}, line {number}, is damaged or was edited: {why}. Correct it, remove it to "
        "play that rollout again, or use another --out."
    )


def has_damage(results: Sequence[RolloutResult]) -> bool:
    return any(result.end == DAMAGED for result in results)


def warn_of_damage(file: LineFile, flaws: Sequence[int], backup: Path) -> None:
    log.warning(
        "%s is damaged or incomplete at line %s. Its intact results stay, and a run without "
        "--rescore plays the lost ones again. The file as it was is now %s.",
        file.path,
        join_names(map(str, sorted(set(flaws)))),
        backup.name,
    )


def encoded(results: Sequence[RolloutResult]) -> bytes:
    """Return these results as lines of the file."""
    return msgspec.json.Encoder().encode_lines(results)


def _with_newer_columns(line: bytes) -> bytes:
    result = msgspec.json.decode(line)
    missing = {name: value for name, value in _NEWER_COLUMNS.items() if name not in result}
    return msgspec.json.encode(result | missing) + b"\n"


def _has_reward(results: Sequence[RolloutResult]) -> bool:
    """Return whether any of the results has a reward."""
    return any(result.reward is not None for result in results)


def _has_failure(results: Sequence[RolloutResult]) -> bool:
    """Return whether any of the rollouts failed."""
    return any(result.failed for result in results)
