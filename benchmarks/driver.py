"""Drives the reference job step by step, for the benchmarks and the growth tests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from attrs import frozen

from benchmarks.child import Child, child
from benchmarks.measure import file_sizes, temporary_folder
from benchmarks.model import NEVER, Model
from benchmarks.workload import Shape, check_rows

TRAINER = "benchmarks.job_trainer"


@frozen
class Save:
    """One measured save.

    Attributes:
        cpu_s: The CPU time of the whole save, by process, and in total as "all".
        part_bytes: The size of each participant's folder, and of the manifest.
        new_bytes: How many of those bytes are not shared with earlier snapshots.
    """

    pause_s: float
    cpu_s: Mapping[str, float]
    part_bytes: Mapping[str, int]
    new_bytes: int

    @property
    def size_bytes(self) -> int:
        return sum(self.part_bytes.values())


class Driver:
    """A job whose model runs in this process, and whose trainer and servers run in others.

    Attributes:
        live: How many rollouts wait for the model when the job is idle.
        first_start_s: The CPU time by process of the first `restore`, which found no snapshot.
    """

    trainer: Child
    first_start_s: Mapping[str, float]

    def __init__(self, folder: Path, shape: Shape, further_turns: int) -> None:
        self.folder, self.root, self.shape = folder, folder / "root", shape
        self.model, self.live = Model(shape), shape.rollouts
        self._further_turns = further_turns
        self._processes = AsyncExitStack()

    async def start(self) -> None:
        """Start the trainer and its servers, after killing those that run."""
        await self.kill()
        starting = child(
            TRAINER, self.folder, model=self.model.url,
            tasks=self.shape.tasks(self._further_turns), group_size=self.shape.group_size,
        )  # fmt: skip
        self.trainer = await self._processes.enter_async_context(starting)

    async def kill(self) -> None:
        await self._processes.aclose()
        self.model.hang_up()

    async def restore(self) -> dict[str, float]:
        """Restore the newest snapshot, if there is one. Return the CPU time by process."""
        with self.trainer.cpu_s() as used_s:
            await self.trainer.call("restore")
        return used_s

    async def play(self, turns: int) -> dict[str, float]:
        """Send the rollouts to the servers, which replay the restored ones, and `advance` them."""
        self.model.hold_from(turns)
        with self.trainer.cpu_s() as used_s:
            await self.trainer.call("play")
            await self.advance(turns)
        return used_s

    async def advance(self, turns: int) -> dict[str, float]:
        """Let every rollout finish this many turns. Return the CPU time by process."""
        with self.trainer.cpu_s() as used_s:
            self.model.hold_from(turns)
            await self.trainer.wait_for(self.model.until_held(self.live))
            await self.trainer.call("until_finished", self.shape.waiting_groups)
        return used_s

    async def fork(self, rollout: str, count: int) -> None:
        await self.trainer.call("fork", rollout, count)
        self.live += count
        await self.trainer.wait_for(self.model.until_held(self.live))

    async def save(self) -> Save:
        before = file_sizes(*self.root.glob("snapshot_*"))
        with self.trainer.cpu_s() as used_s:
            saved = await self.trainer.call("save")
        folder = self.root / saved["snapshot"]
        sizes = {part.name: sum(file_sizes(part).values()) for part in folder.iterdir()}
        new = sum(size - before.get(file, 0) for file, size in file_sizes(folder).items())
        return Save(saved["pause_s"], used_s, sizes, new)

    async def finish(self) -> None:
        """Play all rollouts to their end. Raises RuntimeError if a training row is wrong."""
        self.model.hold_from(NEVER)
        checksums = await self.trainer.call("checksums", len(self.shape.tasks()))
        check_rows(checksums, self.shape.members(self._further_turns))


@asynccontextmanager
async def driven(shape: Shape, *, further_turns: int = 1) -> AsyncIterator[Driver]:
    """Yield a job whose servers are up. Its live rollouts end `further_turns` after the shape's."""
    with temporary_folder() as folder:
        driver = Driver(folder, shape, further_turns)
        async with driver.model.served():
            try:
                await driver.start()
                driver.first_start_s = await driver.restore()
                yield driver
            finally:
                await driver.kill()
