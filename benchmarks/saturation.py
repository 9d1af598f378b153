"""Measures what a turn costs each process of a job on Ray, and so which one saturates first."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import quiesce
from benchmarks.child import Child, arguments, child, take_commands
from benchmarks.measure import cpu_s_of, temporary_folder
from benchmarks.model import NEVER, Model
from benchmarks.tables import Table
from benchmarks.workload import SHELLS, Shape, agent, check_rows, checksum_of
from quiesce.demo import local_ray

RELAYS = 2
IDLE_S = 5.0
# The beginning of each process's name.
ON_TRAINERS_NODE = {"trainer": "trainer", "appender": "ray::Appender"}
ON_EACH_NODE = {"relay": "ray::Relay", "agent": "agent/", "policy": "policy/", "tool": "shell/"}
PROCESSES = ON_TRAINERS_NODE | ON_EACH_NODE


async def saturation(nodes: int, shape: Shape) -> Table:
    """Return the turns a second that fill each kind of process, with the lowest first."""
    table = Table("saturation", {"nodes": nodes, "rollouts": shape.rollouts, "turns": shape.turns})
    for name, turn_s in (await _cpu_s_per_turn(shape)).items():
        count = nodes if name in ON_EACH_NODE else 1
        table.rows.append((name, count, 1000 * turn_s, count / turn_s))
    table.rows.sort(key=lambda row: row[-1])
    return table


async def _cpu_s_per_turn(shape: Shape) -> dict[str, float]:
    """Play one step, and subtract what the processes of an idle job use in that time."""
    model = Model(shape)
    model.hold_from(NEVER)
    with temporary_folder() as folder:
        async with (
            model.served(),
            child(__name__, folder, model=model.url, group_size=shape.group_size) as trainer,
        ):
            await trainer.call("play", Shape(shape.group_size, 2, waiting_groups=0).tasks())
            at_start = _clocks_s(trainer)
            await asyncio.sleep(IDLE_S)
            before = _clocks_s(trainer)
            await trainer.call("play", shape.tasks())
            after = _clocks_s(trainer)
            check_rows(await trainer.call("checksums"), shape.members())
    scale = (after["wall"] - before["wall"]) / (before["wall"] - at_start["wall"])
    turns = len(shape.members()) * shape.turns
    return {
        name: (after[name] - before[name] - scale * (before[name] - at_start[name])) / turns
        for name in PROCESSES
    }


def _clocks_s(trainer: Child) -> dict[str, float]:
    """Return the CPU time of each kind of process so far, and the time of day as "wall"."""
    own, *others = trainer.pids()
    clocks = dict.fromkeys(PROCESSES, 0.0) | {"trainer": cpu_s_of(own), "wall": time.monotonic()}
    for pid in others:
        with suppress(OSError):
            title = Path(f"/proc/{pid}/comm").read_text()
            for name, prefix in PROCESSES.items():
                if title.startswith(prefix):
                    clocks[name] += cpu_s_of(pid)
    return clocks


class _Trainer:
    """The commands of the measured process."""

    def __init__(self, job: quiesce.Job) -> None:
        self._job = job

    async def play(self, tasks: list[Any]) -> None:
        self._groups = await self._job.play(self._job.step + 1, tasks)

    async def checksums(self) -> list[str]:
        return [
            checksum_of(it.trajectories, it.row["reward"]) for group in self._groups for it in group
        ]


async def main(*, folder: Path, model: str, group_size: int) -> None:
    os.environ.update(local_ray.environment())
    (folder / "ray").mkdir()
    local_ray.start(folder / "ray")
    async with quiesce.Job(
        folder / "root",
        agent=agent,
        model=model,
        tools={"shell": quiesce.Tool(SHELLS, codec=SHELLS, replicas=RELAYS)},
        group_size=group_size,
        workers=RELAYS,
        cluster=quiesce.RayCluster(nodes=RELAYS),
    ) as job:
        await take_commands(_Trainer(job))


if __name__ == "__main__":
    asyncio.run(main(**arguments()))
