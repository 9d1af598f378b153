"""The same pauses with Gym servers as real processes, and with NemoGym actors on Ray."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path

from benchmarks.fleet import Size
from benchmarks.measure import writing_floor_s
from benchmarks.processes import Processes, pid_of, processes
from benchmarks.rows import transfer_queue
from benchmarks.saves import FACTORS, Job, after_one_percent, middle, pause_and_phases
from benchmarks.tables import Table
from quiesce import Participant

REPEATS = 5


async def scale_out(factor: str, sizes: Sequence[Size]) -> list[Table]:
    """One NemoGym actor, in the trainer's process."""
    table = Table("processes", {"factor": factor})
    for size in sizes:
        with _folder() as folder, processes(Path(folder), size) as fleet:
            row = await _pauses(Path(folder), fleet)
        table.rows.append((FACTORS[factor](size), *row))
    return [table]


async def actors_on_ray(size: Size, shards: Sequence[int]) -> list[Table]:
    """shards: how many NemoGym actors."""
    from quiesce.transfer_queue import TransferQueueRows

    table = Table("actors", {"rollouts": size.rollouts, "agents": size.agents})
    for count in shards:
        with transfer_queue() as plane, _folder() as folder:
            import ray

            address = ray.get_runtime_context().gcs_address
            with processes(Path(folder), size, count, queue=address) as fleet:
                row = await _pauses(Path(folder), fleet, [TransferQueueRows(plane)])
        table.rows.append((count, *row))
    return [table]


def _folder() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="quiesce_bench_")


async def _pauses(
    folder: Path, fleet: Processes, parts: Iterable[Participant] = ()
) -> tuple[float, ...]:
    """Medians in ms, in the order of the table's columns."""
    await fleet.start()
    servers, actors = fleet.servers.values(), set(map(pid_of, fleet.actors))
    trainer = Job(folder / "root", fleet, {*servers, *actors}, parts)
    await trainer.save()
    saves = [save async for save in after_one_percent(trainer, REPEATS)]
    floor_s = writing_floor_s(folder, saves[-1].new_bytes)
    await trainer.close()
    return (
        *pause_and_phases(saves),
        middle(save.cpu_s[os.getpid()] for save in saves),
        middle(max(save.cpu_s[pid] for pid in actors) for save in saves),
        middle(sum(save.cpu_s[pid] for pid in servers) for save in saves),
        middle(max(save.cpu_s[pid] for pid in servers) for save in saves),
        floor_s * 1e3,
    )
