"""What rollouts pay while no snapshot is under way: gate, journal, ledger and token capture."""

from __future__ import annotations

import asyncio
import statistics
import tempfile
from pathlib import Path

import httpx

from benchmarks.fleet import Fleet, Size, loop, turns_taken_s
from benchmarks.measure import timed
from benchmarks.tables import Table

Taken = tuple[float, float]  # seconds of a rollout on average, CPU seconds of all


async def standing(size: Size, repeats: int) -> list[Table]:
    """All rollouts of `size` at once, each for its turns, with our servers and without."""
    table = Table("turn", {"rollouts": size.rollouts, "call_ms": size.call_s * 1e3})
    ours, bare = list[Taken](), list[Taken]()
    for _ in range(repeats):
        with tempfile.TemporaryDirectory(prefix="quiesce_bench_") as folder:
            fleet = Fleet(Path(folder) / "root", size)
            with timed() as stretch:
                starting = asyncio.create_task(fleet.start())
                took_s = await turns_taken_s(fleet.model, fleet.names)
                await starting
            ours.append((took_s, stretch.cpu_s))
            await fleet.stop()
            bare.append(await _bare(Fleet(Path(folder) / "bare", size)))
    least_s = 0.0
    for way, taken in (("direct", bare), ("through the servers", ours)):
        wall_s = statistics.median(took_s for took_s, _ in taken) / size.turns
        cpu_s = statistics.median(cpu_s for _, cpu_s in taken) / size.turns / size.rollouts
        least_s = least_s or wall_s
        table.rows.append((way, wall_s * 1e3, (wall_s / least_s - 1) * 100, cpu_s * 1e3))
    return [table]


async def _bare(fleet: Fleet) -> Taken:
    """The fleet's loops, model and tool, and none of its servers."""
    doors = {"http://policy": fleet.model, "http://tools": httpx.ASGITransport(fleet.tools.app)}
    async with httpx.AsyncClient(mounts=doors, timeout=None) as http:
        with timed() as stretch:
            runs = [asyncio.create_task(loop()({"name": name}, http)) for name in fleet.names]
            took_s = await turns_taken_s(fleet.model, fleet.names)
    for run in runs:
        run.cancel()
    await asyncio.gather(*runs, return_exceptions=True)
    return took_s, stretch.cpu_s
