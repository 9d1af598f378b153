"""Measures the saves of Gym servers."""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from pathlib import Path
from typing import Protocol

from attrs import frozen

from benchmarks.measure import Stretch, file_sizes, timed
from quiesce import (
    Anchor,
    Config,
    Engine,
    FolderStore,
    Saved,
)
from quiesce.gym import Gym
from quiesce.participants.gym.client.actor import GymCoordinator

MS = 1000


@frozen
class Save:
    """One measured save. `new_bytes` are those of its bytes that no earlier snapshot has."""

    saved: Saved
    whole: Stretch
    new_bytes: int


class Fleet(Protocol):
    """Gym servers in this process."""

    actors: list[GymCoordinator]

    async def stop(self) -> None: ...


class Job:
    """A fleet, and the engine that saves it."""

    def __init__(self, root: Path, fleet: Fleet) -> None:
        self.root = root
        self.fleet = fleet
        self.engine = Engine(
            Config(drain="none"),
            FolderStore(root),
            [Gym(fleet.actors)],
            anchor=lambda: Anchor(1, "weights"),
        )

    async def save(self) -> Save:
        before = file_sizes(*self.root.glob("snapshot_*"))
        with timed() as stretch:
            saved = await self.engine.save()
        if not isinstance(saved, Saved):
            raise RuntimeError(f"The measured save did not succeed: {saved}")
        after = file_sizes(self.root / saved.snapshot)
        return Save(saved, stretch, sum(size - before.get(file, 0) for file, size in after.items()))

    async def close(self) -> None:
        await self.fleet.stop()
        await self.engine.close()


def middle(values: Iterable[float]) -> float:
    """Return the median of these durations, converted from seconds to milliseconds."""
    return statistics.median(values) * MS
