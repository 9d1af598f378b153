"""Measures saves and restores of more parked rollouts than could run on one machine."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

from attrs import evolve

from benchmarks.copies import Template, park
from benchmarks.fleet import Fleet, Size
from benchmarks.measure import Memory, reading_floor_s, writing_floor_s
from benchmarks.saves import Job, job, restored
from benchmarks.tables import Table

HELD = ("commit", "cut", "seal", "publish")


async def template(size: Size) -> Template:
    async with job(evolve(size, rollouts=1, agents=1)) as trainer:
        return Template.of(trainer.fleet.names[0], (await trainer.save()).files)


def shares(names: Sequence[str], agents: int) -> list[Sequence[str]]:
    """Split the rollouts evenly, and return each agent server's share."""
    return [names[number::agents] for number in range(agents)]


def park_all(fleet: Fleet, made_of: Template, names: Sequence[str]) -> None:
    """Replace the fleet's rollouts with these, spread evenly over the agent servers."""
    park(fleet.policy, made_of, names)
    park(fleet.resource, made_of, names)
    agents = list(fleet.agents.values())
    for agent, share in zip(agents, shares(names, len(agents)), strict=True):
        park(agent, made_of, share)


async def parked(sizes: Sequence[Size]) -> list[Table]:
    """Measure each of the sizes, which must differ only in the number of rollouts."""
    table = Table("parked", {"size_kb": sizes[0].bytes_each // 1000, "agents": sizes[0].agents})
    for size in sizes:
        made_of = await template(size)
        with tempfile.TemporaryDirectory(prefix="quiesce_bench_") as folder:
            memory = Memory()
            root = Path(folder) / "root"
            fleet = Fleet(root, size)
            park_all(fleet, made_of, fleet.names)
            row = await _measured(Job(root, fleet), fleet, made_of)
            table.rows.append((size.rollouts, *row, memory.peak_gb()))
    return [table]


async def _measured(trainer: Job, fleet: Fleet, made_of: Template) -> tuple[float, ...]:
    first = await trainer.save()
    size_bytes = first.size_bytes
    floor_s = writing_floor_s(trainer.root.parent, size_bytes)
    await fleet.begin([f"new{n}" for n in range(max(1, fleet.size.rollouts // 100))])
    second = await trainer.save()
    reading_s = reading_floor_s([file for file in second.files if file.suffix != ".json"])
    park_all(fleet, made_of, ())  # free these rollouts before the restore loads them again
    restore = await restored(trainer, fleet.size)
    return (
        size_bytes / 1e6,
        first.whole.took_s,
        first.whole.cpu_s,
        size_bytes / 1e6 / first.whole.took_s,
        first.whole.took_s / floor_s,
        sum(map(first.saved.phases.__getitem__, HELD)) / floor_s,
        second.saved.pause_s,
        second.cpu_s[os.getpid()],
        restore.took_s,
        restore.cpu_s,
        restore.took_s / reading_s,
    )
