"""A quiesce `Job` with its defaults: agent, policy and tool servers, and token capture."""

from __future__ import annotations

from contextlib import AsyncExitStack

from benchmarks.job_trainer import TOOLS
from benchmarks.peers.loop import contend, setup
from benchmarks.workload import agent, checksum_of
from quiesce import Job

# The job stays open until this process is killed, so that its servers can still be measured.
OPEN = AsyncExitStack()


async def play_all() -> list[str]:
    folder, model, shape = setup().folder / "root", setup().model, setup().shape
    job = Job(folder, agent=agent, model=model, tools=TOOLS, group_size=shape.group_size)
    await OPEN.enter_async_context(job)
    groups = await job.play(1, shape.tasks())
    return [checksum_of(each.trajectories, each.reward) for group in groups for each in group]


if __name__ == "__main__":
    contend(play_all)
