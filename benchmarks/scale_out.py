"""Pauses with many Gym servers, each in a process of its own."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from benchmarks.fleet import Size
from benchmarks.measure import temporary_folder, writing_floor_s
from benchmarks.processes import Processes, processes
from benchmarks.saves import MS, Job, after_one_percent, middle, pause_and_phases
from benchmarks.tables import Table

REPEATS = 5


async def scale_out(sizes: Sequence[Size]) -> list[Table]:
    table = Table("processes")
    for size in sizes:
        with temporary_folder() as folder, processes(folder, size) as fleet:
            table.rows.append((size.agents, *await _pauses(folder, fleet)))
    return [table]


async def _pauses(folder: Path, fleet: Processes) -> tuple[float, ...]:
    """Return the medians in ms, in the order of the table's columns."""
    await fleet.start()
    servers = fleet.servers.values()
    trainer = Job(folder / "root", fleet, servers)
    await trainer.save()
    saves = [save async for save in after_one_percent(trainer, REPEATS)]
    floor_s = writing_floor_s(folder, saves[-1].new_bytes)
    await trainer.close()
    return (
        *pause_and_phases(saves),
        middle(save.cpu_s[os.getpid()] for save in saves),
        middle(sum(save.cpu_s[pid] for pid in servers) for save in saves),
        middle(max(save.cpu_s[pid] for pid in servers) for save in saves),
        floor_s * MS,
    )
