"""Measures what it costs an agent server to write its journals ahead (`write_ahead`)."""

from __future__ import annotations

import statistics

from attrs import evolve

from benchmarks.fleet import Size
from benchmarks.measure import timed
from benchmarks.saves import MS, job
from benchmarks.tables import Table

TURNS = 5


async def written_ahead(sizes: list[Size]) -> list[Table]:
    table = Table("ahead")
    for size in sizes:
        without, ahead = [await _turn_s(evolve(size, write_ahead=on)) for on in (False, True)]
        table.rows.append((size.rollouts, without * MS, ahead * MS, ahead / without))
    return [table]


async def _turn_s(size: Size) -> float:
    """Return the median time per rollout when all rollouts take a turn at once."""
    times_s = []
    async with job(size) as trainer:
        for _ in range(TURNS):
            with timed() as stretch:
                await trainer.fleet.take_a_turn(trainer.fleet.names)
            times_s.append(stretch.took_s / size.rollouts)
    return statistics.median(times_s)
