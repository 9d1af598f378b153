"""A trainer for the tests that kill it: python -m tests.jobs.trainer URL KIND [DIES_AT]."""

import asyncio
import json
import os
import sys
from pathlib import Path

import httpx

import quiesce
from tests.jobs.support import WRITING_AHEAD, options, tasks_of

STEPS = 4
URL, KIND, DIES_AT = [*sys.argv[1:], ""][:3]
CHECKPOINT = Path("weights.json")
weights = json.loads(CHECKPOINT.read_text()) if CHECKPOINT.exists() else []
ARGUMENTS = options(URL, step=len(weights), fingerprint=KIND)  # Only one start gets DIES_AT.
if os.environ.get("WRITES_AHEAD"):
    ARGUMENTS |= WRITING_AHEAD
if KIND == "stream":
    ARGUMENTS["tasks"] = [task for step in range(1, STEPS + 1) for task in tasks_of(step)]


def push():
    httpx.post(f"{URL}/weights", params={"version": len(weights)})


def train(groups):
    weights.append([[rollout.result for rollout in group] for group in groups])
    versions = [v for group in groups for one in group for v in one.row["policy_version"]]
    print(json.dumps({"step": len(weights), "versions": sorted(set(versions))}), flush=True)
    if f"train {len(weights)}" == DIES_AT:
        os.kill(os.getpid(), 9)


def save():
    """Write the checkpoint so that a power cut leaves it whole, or leaves the earlier one."""
    with open("weights.tmp", "w") as file:
        print(json.dumps(weights), file=file, flush=True)
        os.fsync(file.fileno())
    os.replace(file.name, CHECKPOINT)
    os.fsync(folder := os.open(".", os.O_RDONLY))
    os.close(folder)
    if f"save {len(weights)}" == DIES_AT:
        os.kill(os.getpid(), 9)


async def played(job):
    for step in range(job.step + 1, STEPS + 1):
        yield await job.play(step, tasks_of(step))


async def main():
    async with quiesce.Job("run", **ARGUMENTS) as job:
        async with job.new_weights():
            push()
        async for groups in job.stream(2) if KIND == "stream" else played(job):
            train(groups)
            async with job.new_weights():
                push()
            if job.step % 2 == 0:
                await job.checkpoint(save)


def main_blocking():
    with quiesce.BlockingJob("run", **ARGUMENTS) as job:
        for step in range(job.step + 1, STEPS + 1):
            with job.new_weights():
                push()
            train(job.play(step, tasks_of(step)))
            if step % 2 == 0:
                job.checkpoint(save)


main_blocking() if KIND == "blocking" else asyncio.run(main())
print("finished")
