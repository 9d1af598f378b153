"""Tells versions of one task file from its shards, by the tasks that the files have in common."""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from quiesce.run.task_files.task import ID_FIELDS, PROMPT_FIELDS, Task, TaskFileError

# Only the start of large files is compared, because the run waits for it.
SAMPLE_BYTES = 32 << 20
SAMPLE_TASKS = 100_000
# If values are this distinct within a shard, two shards have about a tenth in common by chance.
MIN_DISTINCT = 0.95
MIN_COMMON = 0.2

_encode = msgspec.json.Encoder(order="sorted").encode


def describe_overlap(
    files: Sequence[Path], read: Callable[[Path], Iterator[Task]], *, share: float
) -> str | None:
    """Say which two files repeat each other's tasks, or return None if none do.

    `share` is the part of the sample's limits that each file gets.
    """
    first_files = defaultdict[str, dict[int, Path]](dict)  # by identity, then by hash
    sizes = {}
    for path in files:
        tasks = _sample(read(path), share)
        sizes[path] = len(tasks)
        # With a file for each task, nothing shows whether a prompt is just a common instruction.
        compares_prompts = len(tasks) > 1 or len(files) == 2
        for what, values in _identities(tasks, prompts=compares_prompts):
            hashes = {hash(_encode(value)) for value in values if value not in (None, "")}
            if len(hashes) < MIN_DISTINCT * len(tasks):
                continue
            common = Counter(first_files[what].setdefault(value, path) for value in hashes)
            for other, count in common.items():
                if other != path and count >= MIN_COMMON * min(sizes[other], len(tasks)):
                    return f"{path.name!r} repeats {count:,} of the {what} in {other.name!r}"
    return None


def _sample(tasks: Iterator[Task], share: float) -> list[dict[str, Any]]:
    sample = []
    size_bytes = 0
    with contextlib.suppress(TaskFileError):  # It is raised when the run reaches that line.
        for task in tasks:
            sample.append(task.as_json().fields)
            size_bytes += len(_encode(sample[-1]))
            if size_bytes > share * SAMPLE_BYTES or len(sample) > share * SAMPLE_TASKS:
                break
    return sample


def _identities(tasks: list[dict[str, Any]], *, prompts: bool) -> Iterator[tuple[str, list[Any]]]:
    """Yield each way to recognize a task in another file, with its value for each task."""
    yield "tasks", tasks
    columns = {name: [task.get(name) for task in tasks] for name in (tasks[0] if tasks else ())}
    # Ids show nothing, because each shard may number its tasks from the start.
    texts = [name for name in columns if name.lower() not in (*ID_FIELDS, "index")]
    if prompt_names := sorted(name for name in texts if name.lower() in PROMPT_FIELDS):
        if prompts:
            yield "prompts", [[task.get(name) for name in prompt_names] for task in tasks]
    else:
        lengths = {}
        for name in texts:
            if len(distinct := {value for value in columns[name] if isinstance(value, str)}) > 1:
                lengths[name] = sum(map(len, distinct))
        if lengths:  # The longest text that varies stands in for the prompt.
            longest = max(lengths, key=lengths.__getitem__)
            yield f"values of {longest!r}", columns[longest]
