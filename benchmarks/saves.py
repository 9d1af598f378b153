"""Measures pauses and restores of Gym servers, by how many rollouts exist and have changed."""

from __future__ import annotations

import os
import statistics
import tempfile
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from attrs import frozen

from benchmarks.fleet import Fleet, Size
from benchmarks.measure import (
    Memory,
    Stretch,
    cpu_s_of,
    file_sizes,
    reading_floor_s,
    watched,
    writing_floor_s,
)
from benchmarks.processes import Processes
from benchmarks.tables import PHASES, Table
from quiesce import (
    Anchor,
    Attempt,
    Config,
    Engine,
    FolderStore,
    Participant,
    Restore,
    Saved,
)
from quiesce.gym import Gym

MS = 1000


class Stopwatch(Participant):
    """Measures the CPU time that this process and `others` use during a pause, by process id.

    It is the first participant to pause and the last to resume.
    """

    name, calls = "stopwatch", frozenset({"gym"})

    def __init__(self, others: Iterable[int] = ()) -> None:
        self.cpu_s = dict.fromkeys((os.getpid(), *others), 0.0)
        self._begun_s = self.cpu_s
        self.watched, self.serving_stall_s = Stretch(), 0.0

    async def pause(self, _: Attempt) -> None:
        self.serving_stall_s = self.watched.stall_s
        self._begun_s = {pid: cpu_s_of(pid) for pid in self.cpu_s}

    async def resume(self, _: Attempt | Restore) -> None:
        self.cpu_s = {pid: cpu_s_of(pid) - begun_s for pid, begun_s in self._begun_s.items()}


@frozen
class Save:
    """One measured save.

    Attributes:
        cpu_s: The CPU time during the pause, by process id.
        serving_stall_s: The longest stall of the event loop before the pause.
        new_bytes: How many of its bytes no earlier snapshot has.
    """

    saved: Saved
    cpu_s: Mapping[int, float]
    serving_stall_s: float
    whole: Stretch
    folder: Path
    new_bytes: int

    @property
    def files(self) -> list[Path]:
        return [file for file in self.folder.rglob("*") if file.is_file()]

    @property
    def size_bytes(self) -> int:
        return sum(file.stat().st_size for file in self.files)


class Job:
    """A fleet, and the engine that saves it.

    Args:
        others: The ids of other processes whose CPU time is measured.
        parts: Participants to save in addition to Gym.
    """

    def __init__(
        self,
        root: Path,
        fleet: Fleet | Processes,
        others: Iterable[int] = (),
        parts: Iterable[Participant] = (),
        **config: Any,
    ) -> None:
        self.root, self.fleet = root, fleet
        self.stopwatch = Stopwatch(others)
        self.engine = Engine(
            Config(**{"drain": "none", **config}),
            FolderStore(root),
            [self.stopwatch, Gym(fleet.actors), *parts],
            anchor=lambda: Anchor(1, "weights"),
        )

    async def save(self) -> Save:
        before = file_sizes(*self.root.glob("snapshot_*"))
        async with watched() as stretch:
            self.stopwatch.watched = stretch
            saved = await self.engine.save()
        if not isinstance(saved, Saved):
            raise RuntimeError(f"The measured save did not succeed: {saved}")
        folder = self.root / saved.snapshot
        watch = self.stopwatch
        new = sum(size - before.get(file, 0) for file, size in file_sizes(folder).items())
        return Save(saved, watch.cpu_s, watch.serving_stall_s, stretch, folder, new)

    async def close(self) -> None:
        await self.fleet.stop()
        await self.engine.close()


@asynccontextmanager
async def job(size: Size, **config: Any) -> AsyncIterator[Job]:
    """Yield a job whose rollouts are all live and waiting for the model."""
    with tempfile.TemporaryDirectory(prefix="quiesce_bench_") as folder:
        root = Path(folder) / "root"
        trainer = Job(root, Fleet(root, size), **config)
        await trainer.fleet.start()
        try:
            yield trainer
        finally:
            await trainer.close()


async def growth(sizes: Sequence[Size], repeats: int) -> list[Table]:
    """Measure the first save, saves after 1% took a turn, and a restore into new servers."""
    pauses = Table("pause")
    wholes = Table("first save")
    for size in sizes:
        async with job(size) as trainer:
            memory = Memory()
            first = await trainer.save()
            added_mb = memory.added_mb()
            size_bytes = first.size_bytes  # read it now, before the snapshot is pruned
            floor_s = writing_floor_s(trainer.root.parent, size_bytes)
            pauses.rows.append((size.rollouts, *await _after_one_percent(trainer, repeats)))
            last = await trainer.save()
            restore = await restored(trainer, size)
            reading_s = reading_floor_s([file for file in last.files if file.suffix != ".json"])
        row = (
            size_bytes / 1e6,
            first.saved.pause_s * MS,
            first.whole.took_s * MS,
            first.whole.cpu_s * MS,
            first.whole.took_s / floor_s,
            restore.took_s * MS,
            restore.cpu_s * MS,
            restore.took_s / reading_s,
            restore.stall_s * MS,
            added_mb,
        )
        wholes.rows.append((size.rollouts, *row))
    return [pauses, wholes]


async def after_one_percent(trainer: Job, repeats: int) -> AsyncIterator[Save]:
    """Yield `repeats` saves, each after another 1% of the rollouts has taken a turn."""
    names = trainer.fleet.names
    share = max(1, len(names) // 100)
    for turn in range(repeats):
        await trainer.fleet.take_a_turn(names[turn * share : (turn + 1) * share])
        yield await trainer.save()


def middle(values: Iterable[float]) -> float:
    """Return the median of these durations, converted from seconds to milliseconds."""
    return statistics.median(values) * MS


def pause_and_phases(saves: Sequence[Save]) -> tuple[float, ...]:
    return (
        middle(save.saved.pause_s for save in saves),
        *(middle(save.saved.phases[phase] for save in saves) for phase in PHASES),
        middle(save.whole.took_s - save.saved.pause_s for save in saves),
    )


async def _after_one_percent(trainer: Job, repeats: int) -> tuple[float, ...]:
    saves = [save async for save in after_one_percent(trainer, repeats)]
    floor_s = writing_floor_s(trainer.root.parent, saves[-1].new_bytes)
    pause, *phases = pause_and_phases(saves)
    return (
        pause,
        middle(save.cpu_s[os.getpid()] for save in saves),
        *phases,
        middle(save.serving_stall_s for save in saves),
        middle(save.whole.stall_s for save in saves),
        floor_s * MS,
    )


async def restored(trainer: Job, size: Size) -> Stretch:
    """Measure a restore into new servers, by a new engine."""
    await trainer.close()
    restarted = Job(trainer.root, Fleet(trainer.root, size))
    async with watched() as stretch:
        await restarted.engine.restore()
    await restarted.engine.close()
    return stretch
