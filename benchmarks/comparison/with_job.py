"""The asynchronous training loop of the manual, on a `Job` with its defaults."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.child import arguments, take_commands
from benchmarks.comparison.scenario import Sample, Scenario, agent
from benchmarks.comparison.trainer import SlowShells, Trainer
from benchmarks.workload import checksum_of
from quiesce import Job, Tool
from quiesce.jobs.results import Rollout

# The job stays open until this process is killed, so that its servers can still be measured.
OPEN = AsyncExitStack()


def samples_of(step: int, groups: Iterable[Sequence[Rollout]]) -> Iterator[Sample]:
    for group in groups:
        for generation, rollout in enumerate(group):
            (sequence,) = rollout.trajectories
            number = rollout.task["first"] + generation
            checksum = checksum_of([sequence], rollout.reward)
            yield Sample(step, number, min(sequence.policy_versions), checksum)


async def train(folder: Path, model: str, scenario: Scenario, *, has_codec: bool) -> list[Sample]:
    trainer = Trainer(folder, scenario)
    shells = SlowShells(folder, scenario)
    job = Job(
        folder / "job",
        agent=agent,
        model=model,
        tools={"shell": Tool(shells, codec=shells if has_codec else None)},
        tasks=[scenario.task(group) for group in range(scenario.groups)],
        group_size=scenario.group_size,
        on_error="return",
    )
    await OPEN.enter_async_context(job)
    trainer.load(job.step)
    async with job.new_weights():
        await trainer.push()
    async for groups in job.stream(scenario.groups_per_step, max_staleness=scenario.max_staleness):
        await trainer.train(samples_of(job.step, groups))
        async with job.new_weights():
            await trainer.push()
        if job.step % scenario.checkpoint_every == 0:
            await job.checkpoint(partial(trainer.save, job.step))
    return trainer.weights


def main(folder: Path, model: str, scenario: dict[str, Any], options: dict[str, bool]) -> None:
    class Commands:
        run = partial(train, folder, model, Scenario(**scenario), **options)

    logging.getLogger("quiesce").setLevel(logging.ERROR)
    asyncio.run(take_commands(Commands))


if __name__ == "__main__":
    main(**arguments())
