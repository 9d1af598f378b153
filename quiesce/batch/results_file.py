"""`results.jsonl`: one line for each rollout. It alone decides which tasks are finished."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import chain
from pathlib import Path

import msgspec

from quiesce.batch.line_file import LineFile
from quiesce.batch.summary import Result, Summary
from quiesce.jobs.errors import JobError

FILE = "results.jsonl"
MAX_TASKS = 1 << 32
# Hugging Face `datasets` takes the type of each column from the first 10 MB of a file.
MAX_UNSCORED_START_BYTES = 8 << 20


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
    """Appends the results of each task together, and only once.

    Raises:
        JobError: The file has lines that a run did not write.
    """

    def __init__(self, folder: Path, summary: Summary, *, retry_failed: bool = False) -> None:
        self._file, self.summary, self.finished = LineFile(folder / FILE), summary, IndexSet()
        self._unscored_start_bytes = 0
        try:
            self._file.open()
            if retry_failed:
                tasks = self._tasks()
                self._file.replace(data for data, results in tasks if not _has_failure(results))
            for data, results in self._tasks():
                self._count(data, results)
        except BaseException:
            self._file.close()
            raise

    def add(self, results: Sequence[Result]) -> None:
        """Append the results of one task, unless it has them already."""
        if results[0].task_index not in self.finished:
            data = b"".join(msgspec.json.encode(one) + b"\n" for one in results)
            self._file.append(data)
            self._count(data, results)

    def move_a_reward_to_the_start(self) -> None:
        """Move the first task with a reward to the top, if it is too far down in the file.

        Otherwise Hugging Face `datasets` would infer that the reward column is empty.
        """
        is_late = self._unscored_start_bytes > MAX_UNSCORED_START_BYTES
        if is_late and self.summary.mean_reward is not None:
            first = next(data for data, results in self._tasks() if _has_reward(results))
            self._file.replace(chain([first], (data for data, _ in self._tasks() if data != first)))
            self._unscored_start_bytes = 0

    def sync(self) -> None:
        """Flush the results file to disk with fsync."""
        self._file.sync()

    def close(self) -> None:
        self._file.close()

    def _count(self, data: bytes, results: Sequence[Result]) -> None:
        """Mark a task as finished, and add its results to the summary."""
        self.finished.add(results[0].task_index)
        self.summary.add(results)
        if self.summary.mean_reward is None:
            self._unscored_start_bytes += len(data)

    def _tasks(self) -> Iterator[tuple[bytes, list[Result]]]:
        """Yield the lines of each task, and remove those of a last one that is incomplete."""
        decoder, size, seen = msgspec.json.Decoder(Result), 0, IndexSet()
        data, results = b"", list[Result]()
        for number, line in enumerate(self._file.lines(), 1):
            try:
                result = decoder.decode(line)
                first = results[0] if results else result
                if (result.task_index, result.sample) != (first.task_index, len(results)):
                    raise ValueError("the samples of a task do not follow each other")
                if result.task_index in seen or not 0 <= result.task_index < MAX_TASKS:
                    raise ValueError("its task_index is repeated or out of range")
            except ValueError as error:
                raise JobError(
                    f"{self._file.path}, line {number}, is not as it was written: {error}. Remove "
                    "all lines of that task to play it again, or use another --out."
                ) from None
            data += line
            results.append(result)
            if len(results) == self.summary.samples:
                yield data, results
                seen.add(result.task_index)
                size, data, results = size + len(data), b"", []
        self._file.truncate(size)


def _has_reward(results: Sequence[Result]) -> bool:
    return any(result.reward is not None for result in results)


def _has_failure(results: Sequence[Result]) -> bool:
    return any(result.failed for result in results)
