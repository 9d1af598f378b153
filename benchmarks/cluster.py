"""Measures what limits a `Job` on a large cluster: its saves, and the cost of its turns."""

from __future__ import annotations

from collections.abc import Sequence

from benchmarks.measure import temporary_folder
from benchmarks.saturation import saturation
from benchmarks.saves import middle
from benchmarks.simulated_nodes import ROLLOUTS_PER_NODE, simulate
from benchmarks.tables import Table
from benchmarks.workload import Shape

REPEATS = 3


async def simulated_saves(node_counts: Sequence[int]) -> Table:
    table = Table("simulated nodes")
    for count in node_counts:
        with temporary_folder() as folder:
            results = await simulate(folder / "root", count, REPEATS)
        medians_ms = map(middle, zip(*results, strict=True))
        table.rows.append((count, count * ROLLOUTS_PER_NODE, *medians_ms))
    return table


async def cluster(node_counts: Sequence[int]) -> list[Table]:
    return [
        await simulated_saves(node_counts),
        await saturation(max(node_counts), Shape(128, waiting_groups=0)),
    ]
