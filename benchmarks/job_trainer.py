"""The trainer process of the reference job: a `Job` that saves only when it is told to."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from benchmarks.child import arguments, take_commands
from benchmarks.workload import SHELLS, agent, checksum_of
from quiesce import Job, Saved, Tool

TOOLS = {"shell": Tool(SHELLS, codec=SHELLS, forkable=True)}
POLL_S = 0.02
UNLIMITED = 1 << 20


class JobTrainer:
    """The commands of this process, which `Driver` sends."""

    def __init__(self, job: Job, tasks: list[Any], group_size: int, stack: AsyncExitStack) -> None:
        self._job = job
        self._tasks = tasks
        self._group_size = group_size
        self._stack = stack

    async def restore(self) -> None:
        await self._stack.enter_async_context(self._job)

    async def play(self) -> None:
        # A task group ends this process if the step fails, so that nothing waits for it forever.
        self._group = await self._stack.enter_async_context(asyncio.TaskGroup())
        self._playing = self._group.create_task(self._job.play(1, self._tasks))

    async def fork(self, rollout: str, count: int) -> None:
        self._group.create_task(self._job.fork(rollout, n=count))

    async def save(self) -> dict[str, Any]:
        saved = await self._job.save()
        if not isinstance(saved, Saved) or saved.left_out:
            raise RuntimeError(f"The save was not complete: {saved}")
        return {"snapshot": saved.snapshot, "pause_s": saved.pause_s}

    async def until_finished(self, groups: int) -> None:
        ledger = self._job._running.source.rl.ledger
        live = (len(self._tasks) - groups) * self._group_size
        while len(ledger.unfinished()) > live:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    async def checksums(self, _groups: int) -> list[str]:
        groups = await self._playing
        return [checksum_of(each.trajectories, each.reward) for group in groups for each in group]


async def main(*, folder: Path, model: str, tasks: list[Any], group_size: int) -> None:
    job = Job(
        folder / "root",
        agent=agent,
        model=model,
        tools=TOOLS,
        group_size=group_size,
        concurrency=UNLIMITED,
        config={"snapshot_attempt_interval_s": 3600},
    )
    async with AsyncExitStack() as stack:
        await take_commands(JobTrainer(job, tasks, group_size, stack))
        raise SystemExit("The measuring process has exited.")


if __name__ == "__main__":
    asyncio.run(main(**arguments()))
