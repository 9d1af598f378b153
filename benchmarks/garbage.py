"""How long Python's garbage collector stops an agent server with many live rollouts."""

from __future__ import annotations

import gc
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from benchmarks.fleet import AT_ONCE, Size
from benchmarks.measure import timed
from benchmarks.saves import MS, job
from benchmarks.tables import Table

FULL = 2  # the generation of a full collection


@contextmanager
def collections() -> Iterator[list[tuple[int, float]]]:
    """Yield a list that gets the generation and CPU seconds of each collection in the block."""
    found, begun_s = list[tuple[int, float]](), 0.0

    def note(phase: str, info: dict[str, Any]) -> None:
        nonlocal begun_s
        if phase == "start":
            begun_s = time.thread_time()
        else:
            found.append((info["generation"], time.thread_time() - begun_s))

    gc.callbacks.append(note)
    try:
        yield found
    finally:
        gc.callbacks.remove(note)


async def garbage(sizes: Sequence[int]) -> list[Table]:
    """Measure garbage collection for each number of rollouts in `sizes`."""
    table = Table("garbage")
    for rollouts in sizes:
        gc.collect()
        before = len(gc.get_objects())
        with collections() as made:
            started_s = time.process_time()
            async with job(Size(rollouts)) as trainer:
                for begin in range(0, rollouts, AT_ONCE):
                    await trainer.fleet.take_a_turn(trainer.fleet.names[begin : begin + AT_ONCE])
                cpu_s, meanwhile = time.process_time() - started_s, list(made)
                with timed() as full:
                    gc.collect()
                objects = len(gc.get_objects()) - before
        taken_s = [took_s for _, took_s in meanwhile]
        longest_s = max(taken_s, default=0.0)  # A small job may end before the first collection.
        row = (
            round(objects / rollouts),
            sum(generation == FULL for generation, _ in meanwhile),
            100 * sum(taken_s) / cpu_s,
            longest_s * MS,
            full.cpu_s * MS,
            longest_s / full.cpu_s,
        )
        table.rows.append((rollouts, *row))
    return [table]
