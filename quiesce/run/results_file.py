"""The file of a run's results, which decides which tasks are done."""

from __future__ import annotations

import codecs
import contextlib
import json
import re
import zlib
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import chain
from pathlib import Path

import msgspec

from quiesce.jobs.errors import JobError
from quiesce.jobs.reporting.scores import DAMAGED
from quiesce.participants.gym.protocol.ends import LOST
from quiesce.participants.gym.protocol.merge import join_names
from quiesce.run.rollout_result import RolloutResult
from quiesce.run.summary import BatchSummary
from quiesce.storage.disk.line_file import LineFile
from quiesce.storage.upgrade import upgraded
from quiesce.storage.upgrade.records import result_lacks_columns
from quiesce.util.logs import logger

log = logger("quiesce.run")

RESULTS_FILE = "results.jsonl"
RETRIED_FILE = "retried.jsonl"
MAX_TASKS = 1 << 32
# Hugging Face `datasets` takes the type of each column from the first 10 MB of a file.
MAX_UNSCORED_START_BYTES = 8 << 20
_DECODER = msgspec.json.Decoder(RolloutResult)
# A line as a run writes it. Texts escape their quotes, so none can imitate its start or its end.
_WRITTEN_LINE = re.compile(
    rb'(\{"id":(?:(?!\{"id":).)*?,"result":"(?:[^"\\]|\\.)*+"'
    rb'(?:,"\w+":[\w"]+)* ?\})'  # the checksum, and columns added to an earlier release's line
)
# No JSON library writes this space, so a line that a user's script has rewritten is not checked.
_CHECKSUM = re.compile(rb',"crc32":([0-9]{1,10}) \}\s*\Z')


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
    do the tasks that have lost a line to damage.
    Only the summary's chosen tasks are retried for their failures.

    Raises:
        JobError: The file has lines that a run did not write.
    """

    def __init__(
        self,
        folder: Path,
        summary: BatchSummary,
        *,
        retry_failed: bool = False,
    ) -> None:
        self._file, self.summary, self.finished = (
            LineFile(folder / RESULTS_FILE),
            summary,
            IndexSet(),
        )
        self._has_reward = False
        self._unscored_start_bytes = 0
        self._lacks_columns = False  # An earlier release began the file.
        self._retried = LineFile(folder / RETRIED_FILE)
        self._retried_at: dict[
            int, tuple[int, int]
        ] = {}  # the offset and size of each task's lines

        def retries_failures(results: Sequence[RolloutResult]) -> bool:
            return retry_failed and summary.covers(results[0].task_index) and _has_failure(results)

        def is_retried(results: Sequence[RolloutResult]) -> bool:
            return has_damage(results) or retries_failures(results)

        try:
            self._file.open()
            flaws: list[int] = []
            has_retries = False
            for data, results in read_tasks(self._file, summary.samples, IndexSet(), flaws.append):
                self._lacks_columns |= result_lacks_columns(data)
                if is_retried(results):
                    has_retries = True
                else:
                    self._count(data, results)
            if flaws:
                warn_of_damage(self._file, flaws, self._file.back_up(f"{DAMAGED}-"))
            if flaws or has_retries:
                self._set_aside(is_retried)
            if self._retried.path.exists():
                self._find_retried(retries_failures)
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

    def _find_retried(self, retries_failures: Callable[[Sequence[RolloutResult]], bool]) -> None:
        self._open_retried()
        # Damaged samples are played alone. As failures, they are played along with the others.
        self._retried.replace(
            encoded([*map(_as_failure, results)]) if retries_failures(results) else data
            for data, results in read_tasks(self._retried, self.summary.samples)
        )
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
                by_sample[earlier.sample].count_as_retry_of(earlier)
        results = [by_sample[sample] for sample in range(self.summary.samples)]
        if self._lacks_columns:  # `datasets` refuses columns that appear late.
            self._file.replace(map(_with_newer_columns, self._file.lines()))
            self._lacks_columns = False
        data = encoded(results)
        self._file.append(data)
        self._count(data, results)
        self._retried_at.pop(index, None)

    def move_a_reward_to_the_start(self) -> None:
        """Move the first task with a reward to the top, if it is too far down in the file.

        Otherwise Hugging Face `datasets` would infer that the reward column is empty.
        """
        is_late = self._unscored_start_bytes > MAX_UNSCORED_START_BYTES
        if is_late and self._has_reward:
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
        self._has_reward = self._has_reward or _has_reward(results)
        if not self._has_reward:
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
    """Yield each line that is intact, with its number and its result."""
    number = 0
    has_any = False
    for number, raw in enumerate(file.lines(), 1):
        line = b""
        for piece in _pieces(raw):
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
            "UTF-8. Otherwise move it away to start all tasks over."
        )


def _pieces(line: bytes) -> list[bytes]:
    """Return the parts of a line that may be results. Damage may have replaced a newline."""
    if _is_one_value(line):
        return [] if _fails_checksum(line) else [line]
    # After a power cut, zeros stand for what never reached the disk.
    parts = re.split(rb"\0+", line.removeprefix(codecs.BOM_UTF8))
    pieces = (piece for part in parts for piece in _WRITTEN_LINE.split(part))
    return [piece for piece in pieces if _is_one_value(piece) and not _fails_checksum(piece)]


def _fails_checksum(line: bytes) -> bool:
    found = _CHECKSUM.search(line, max(0, line.rfind(b",")))
    return found is not None and int(found[1]) != zlib.crc32(line[: found.start()].lstrip())


def _is_one_value(data: bytes) -> bool:
    """Return whether this is JSON, and not two lines that garbage has joined into one object."""
    try:
        msgspec.json.decode(data.decode(), type=msgspec.Raw)
    except (ValueError, RecursionError):
        return b"NaN" in data and _is_json_object(data)  # A script has edited it.
    return data.count(b'"task_index":') < 2


def count_lost_lines(file: LineFile) -> int:
    """Count the lines at which damage has cost a result, and more than a newline."""
    return sum(
        len(line.strip().removeprefix(codecs.BOM_UTF8))
        > sum(len(piece.strip()) + 1 for piece in _pieces(line) if _is_json_object(piece))
        for line in file.lines()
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
        error="Its line was damaged. It starts over in the next `quiesce run`.",
        task=sibling.task,
    )
    return encoded([result]), result


def _as_failure(result: RolloutResult) -> RolloutResult:
    if result.end != DAMAGED:
        return result
    return msgspec.structs.replace(result, end=LOST, error="Its line was damaged.", attempts=0)


def _edited(file: LineFile, number: int, why: str) -> JobError:
    return JobError(
        f"{file.path}, line {number}, is damaged or was edited: {why}. Correct it, remove it to "
        "start that rollout over, or use another --out."
    )


def has_damage(results: Sequence[RolloutResult]) -> bool:
    return any(result.end == DAMAGED for result in results)


def warn_of_damage(file: LineFile, flaws: Sequence[int], backup: Path) -> None:
    log.warning(
        "%s is damaged or incomplete at line %s. Its intact results stay, and a run without "
        "--rescore starts the lost ones over. The file as it was is now %s. To keep a line that "
        "you have edited, remove its key 'crc32' there, and rename that file back.",
        file.path,
        join_names(map(str, sorted(set(flaws)))),
        backup.name,
    )


def encoded(results: Sequence[RolloutResult]) -> bytes:
    """Return these results as lines of the file."""
    return b"".join(map(_line_with_checksum, results))


def _line_with_checksum(result: object) -> bytes:
    members = msgspec.json.encode(result)[:-1]
    return b'%b,"crc32":%d }\n' % (members, zlib.crc32(members))


def _with_newer_columns(line: bytes) -> bytes:
    result = msgspec.json.decode(line)
    result.pop("crc32", None)
    return _line_with_checksum(upgraded("result", result))


def _has_reward(results: Sequence[RolloutResult]) -> bool:
    """Return whether any of the results has a reward."""
    return any(result.reward is not None for result in results)


def _has_failure(results: Sequence[RolloutResult]) -> bool:
    """Return whether any of the rollouts failed, and has not merely lost its line."""
    return any(result.failed and result.end != DAMAGED for result in results)
