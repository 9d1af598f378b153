"""The asynchronous training loop of the manual, on a `Job` with its defaults."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import httpx
from attrs import frozen

from benchmarks.child import arguments, take_commands
from benchmarks.comparison.scenario import Sample, Scenario, Task, play
from benchmarks.comparison.tools import KEY_HEADER, SlowShells
from benchmarks.comparison.trainer import Trainer
from benchmarks.workload import checksum_of
from quiesce import Job, Tool, call_id
from quiesce.jobs.results import Rollout


async def agent(task: Task, http: httpx.AsyncClient) -> float:
    return await play(task, http)


async def agent_with_keys(task: Task, http: httpx.AsyncClient) -> float:
    return await play(task, http, lambda: {KEY_HEADER: call_id()})


def samples_of(step: int, groups: Iterable[Sequence[Rollout]]) -> Iterator[Sample]:
    for group in groups:
        for generation, rollout in enumerate(group):
            (sequence,) = rollout.trajectories
            number = rollout.task["first"] + generation
            checksum = checksum_of([sequence], rollout.reward)
            yield Sample(step, number, min(sequence.policy_versions), checksum)


@frozen
class Loop:
    job: Job
    trainer: Trainer
    scenario: Scenario

    async def run(self) -> list[Sample]:
        job, trainer, scenario = self.job, self.trainer, self.scenario
        trainer.load(job.step)
        async with job.new_weights():
            await trainer.push()
        steps = job.stream(scenario.groups_per_step, max_staleness=scenario.max_staleness)
        async for groups in steps:
            await trainer.train(samples_of(job.step, groups))
            async with job.new_weights():
                await trainer.push()
            if job.step % scenario.checkpoint_every == 0:
                await job.checkpoint(partial(trainer.save, job.step))
        return trainer.weights


async def main(folder: Path, model: str, scenario: dict[str, Any], tool: str, sandbox: str) -> None:
    sizes = Scenario(**scenario)
    shells = SlowShells(folder, sizes)
    tools = {
        "codec": Tool(shells, codec=shells),
        "attached": Tool(url=sandbox, mode="attach"),
        "app": Tool(shells),
        "url": Tool(url=sandbox),
    }
    async with Job(
        folder / "job",
        agent=agent_with_keys if tool == "attached" else agent,
        model=model,
        tools={"shell": tools[tool]},
        tasks=[sizes.task(group) for group in range(sizes.groups)],
        group_size=sizes.group_size,
    ) as job:
        await take_commands(Loop(job, Trainer(folder, sizes), sizes))


if __name__ == "__main__":
    logging.getLogger("quiesce").setLevel(logging.ERROR)
    asyncio.run(main(**arguments()))
