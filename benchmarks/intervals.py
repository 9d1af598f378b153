"""Measures the rollout time lost at each save interval, and compares it with `quiesce plan`."""

from __future__ import annotations

import asyncio
import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.fleet import Fleet, Size, turns_taken_s
from benchmarks.saves import Job
from benchmarks.tables import Table
from quiesce import Attempt, Participant, Saved
from quiesce._engine.planning import Workload as Planned
from quiesce._engine.planning import mean_pause_delay_s

SIZE = Size(16, turns=30, call_s=0.3, scattered=True)
CUT_S = 0.15  # makes the pause longer than the noise, and not much shorter than a model call


class SlowCut(Participant):
    """Stands in for a data plane whose many rows make the cut slow."""

    name = "rows"

    async def cut(self, _: Attempt) -> None:
        await asyncio.sleep(CUT_S)


async def intervals(intervals_s: Sequence[float]) -> list[Table]:
    times_ms = {"call_ms": SIZE.call_s * 1e3, "cut_ms": CUT_S * 1e3}
    table = Table("intervals", {"rollouts": SIZE.rollouts, "turns": SIZE.turns, **times_ms})
    without_s, _ = await _run(None)
    for interval_s in intervals_s:
        took_s, saves = await _run(interval_s)
        pause_s = statistics.mean(save.pause_s for save in saves)
        lost_s = (took_s - without_s) / len(saves)
        planned_s = mean_pause_delay_s(
            Planned(SIZE.call_s, SIZE.turns, mtbf_s=1.0, pause_s=pause_s)
        )
        period_s = took_s / len(saves)
        shares = (lost_s / period_s * 100, planned_s / period_s * 100)
        times = (pause_s * 1e3, lost_s * 1e3, planned_s * 1e3)
        table.rows.append((interval_s, len(saves), *times, *shares))
    return [table]


async def _run(interval_s: float | None) -> tuple[float, list[Saved]]:
    """Play all turns. Return the mean time that a rollout took, and the saves during the run."""
    saves = list[Saved]()

    def on_outcome(outcome: Any) -> None:
        if isinstance(outcome, Saved):
            saves.append(outcome)

    with tempfile.TemporaryDirectory(prefix="quiesce_bench_") as folder:
        root = Path(folder) / "root"
        fleet = Fleet(root, SIZE)
        job = Job(root, fleet, parts=[SlowCut()], snapshot_attempt_interval_s=interval_s)
        job.engine.listen(on_outcome)
        async with job.engine.running():
            starting = asyncio.create_task(fleet.start())
            took_s = await turns_taken_s(fleet.model, fleet.names)
            await starting
        await job.close()
    return took_s, saves
