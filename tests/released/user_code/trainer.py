"""A trainer whose weights are the list of the rollouts that it has received.

The argument selects the kind of job. On SIGUSR1 it saves, and then creates the file `saved`.
"""

import asyncio
import json
import os
import signal
import sys
from functools import partial
from pathlib import Path

import agents

from quiesce import CommandAgent, Job, Saved, TerminalAgent, Tool
from quiesce.local import LocalJob, checkpointed, play, recorded
from quiesce.sandbox import ContainerSandbox, GvisorSandbox

MODEL = os.environ["MODEL"]
IMAGE = "localhost/released:1"
GROUPS_PER_STEP = 3


def read_lines(name):
    return [json.loads(line) for line in Path(name).read_text().splitlines()]


def write_lines(name, values):
    Path(name).write_text("".join(json.dumps(value) + "\n" for value in values))


def save_on_signal(save):
    async def save_twice():
        # A sandbox that is still being saved during one snapshot is in the next one.
        for _ in range(2):
            while not isinstance(await save(), Saved):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        write_lines("saved", [])

    saves = []
    asyncio.get_running_loop().add_signal_handler(
        signal.SIGUSR1, lambda: saves.append(asyncio.create_task(save_twice()))
    )


def job_for(kind, tasks):
    store = "job"
    options = {"agent": agents.with_tool, "tools": {"counter": Tool("agents:counter")}}
    if kind == "stream":
        options["tasks"] = tasks
    elif kind == "bucket":
        from quiesce.object_store import BucketStore

        Path("bucket").mkdir(exist_ok=True)
        store = BucketStore(Path("bucket").absolute().as_uri(), staging="staging")
    elif kind == "agent_log":
        options["agent_options"] = {"write_ahead": True}
        options["config"] = {"snapshot_attempt_interval_s": 3600}
    elif kind == "randomness":
        options = {"agent": agents.with_randomness}
    elif kind == "command":
        command = "python3 -IS program.py {name} {generation} {turns}"
        grading = {"reward": agents.printed_result}
        options = {"agent": CommandAgent(command, image="repo", options=grading)}
    elif kind == "container":
        sandbox = ContainerSandbox(IMAGE, read_only="/usr")
        options = {"agent": TerminalAgent(agents.with_files, sandbox=sandbox)}
    elif kind == "gvisor":
        sandbox = GvisorSandbox(IMAGE, read_only="/usr")
        options = {"agent": TerminalAgent(agents.with_shell, sandbox=sandbox)}
    return Job(store, model=MODEL, group_size=2, **options)


async def played_steps(job, tasks):
    while batch := tasks[job.step * GROUPS_PER_STEP :][:GROUPS_PER_STEP]:
        yield await job.play(job.step + 1, batch)


async def push_weights(job):
    async with job.new_weights(generations="abort"):
        await agents.client.post(f"{MODEL}/weights", json=job.step)


def describe(rollout, step):
    fields = ("prompt_ids", "completion_ids", "logprobs", "mask", "policy_versions")
    [trajectory] = rollout.trajectories
    return {
        "step": step,
        "result": rollout.result,
        "reward": rollout.reward,
        "row": rollout.row,
        "trajectory": {name: getattr(trajectory, name) for name in fields},
    }


async def train(kind, tasks):
    async with job_for(kind, tasks) as job:
        save_on_signal(job.save)
        weights = read_lines("checkpoint.jsonl") if job.step else []
        await push_weights(job)
        steps = job.stream(GROUPS_PER_STEP) if kind == "stream" else played_steps(job, tasks)
        async for groups in steps:
            weights += [describe(rollout, job.step) for group in groups for rollout in group]
            if job.step == 1:
                await job.checkpoint(partial(write_lines, "checkpoint.jsonl", weights))
            await push_weights(job)
    return weights


@checkpointed("add", complete=True)
class Total:
    def __init__(self):
        self.total = 0

    async def add(self, number):
        print("The environment takes a step.", flush=True)
        self.total += number
        return str(self.total)


async def local_loop(task):
    async def chat(texts):
        return await recorded(texts, partial(agents.chat, texts))

    return await agents.converse(task, Total().add, chat)


async def play_locally(tasks):
    job = LocalJob("job", list, write_ahead=True, keep_rollouts="job/rollouts")
    async with job.running():
        save_on_signal(job.engine.save)
        rollouts = [
            play(job, task["name"], n, partial(local_loop, task | {"generation": n}), task=task)
            for task in tasks
            for n in range(2)
        ]
        results = await asyncio.gather(*rollouts)
    return [{"result": result, "reward": result["reward"]} for result in results]


if __name__ == "__main__":
    main = play_locally if sys.argv[1] == "local_log" else partial(train, sys.argv[1])
    write_lines("results.jsonl", asyncio.run(main(read_lines("tasks.jsonl"))))
