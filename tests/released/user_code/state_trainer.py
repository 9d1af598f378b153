"""The trainer of trainer.py, for the agent of state_agents.py, which needs 0.4.0 or later."""

import asyncio
import os
import sys
from functools import partial

import state_agents
from trainer import (
    MODEL,
    describe,
    played_steps,
    push_weights,
    read_lines,
    save_on_signal,
    write_lines,
)

import quiesce


class Verdicts(quiesce.Participant):
    """The README's cache."""

    name = "verdicts"

    def __init__(self):
        self.by_answer = {}

    async def commit(self, attempt):
        async with attempt.part() as part:
            part.records("cache")(dict(self.by_answer))

    async def restore(self, restore):
        [self.by_answer] = restore.saved().records("cache")


class StepCount(quiesce.Participant):
    name = "step_count"
    belongs_to_checkpoint = True

    def __init__(self):
        self.steps = 0

    async def commit(self, attempt):
        async with attempt.part() as part:
            part.records("count")({"steps": self.steps})

    async def restore(self, restore):
        [saved] = restore.saved().records("count")
        self.steps = saved["steps"]


async def train(kind, tasks):
    count = StepCount()
    verdicts = Verdicts()
    options = {"participants": [count], "config": {"snapshot_attempt_interval_s": 3600}}
    size = len(tasks)
    if kind == "sessions":
        options["tools"] = {
            "served": quiesce.Tool(state_agents.served, codec=state_agents.codec),
            "surviving": quiesce.Tool(
                url=os.environ["OTHER_HOST"].removesuffix("/v1"), mode="attach"
            ),
        }
    if kind in ("failures", "cache"):
        options["on_error"] = "return"
        size = 3
    if kind == "cache":
        options["participants"].append(verdicts)
    tasks = [task | {"pair": (1, 2), "by_number": {1: "one"}} for task in tasks]
    job = quiesce.Job("job", agent=state_agents.play, model=MODEL, group_size=2, **options)
    async with job:
        save_on_signal(job.save)
        weights = read_lines("checkpoint.jsonl") if job.step else []
        assert count.steps == job.step
        if kind == "cache":
            assert {one["row"]["rollout"] for one in weights} <= verdicts.by_answer.keys()
        await push_weights(job)
        async for groups in played_steps(job, tasks, size):
            weights += [describe(rollout, job.step) for group in groups for rollout in group]
            verdicts.by_answer |= {one["row"]["rollout"]: True for one in weights}
            count.steps += 1
            if job.step == 1:
                await job.checkpoint(partial(write_lines, "checkpoint.jsonl", weights))
            await push_weights(job)
    return weights


if __name__ == "__main__":
    write_lines("results.jsonl", asyncio.run(train(sys.argv[1], read_lines("tasks.jsonl"))))
