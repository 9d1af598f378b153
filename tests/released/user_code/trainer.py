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
import journal_agents
import numpy as np

from quiesce import CommandAgent, Job, Saved, TerminalAgent, Tool
from quiesce.local import LocalJob, checkpointed, play, recorded
from quiesce.sandbox import ContainerSandbox, GvisorSandbox

MODEL = os.environ["MODEL"]
IMAGE = "localhost/released:1"
GROUPS_PER_STEP = 3
STREAMED = ("stream", "iterable", "sampler")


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


class Sampler:
    """Draws the tasks in order. The trainer counts its steps here, as it would for a curriculum."""

    def __init__(self, tasks):
        self.tasks = tasks
        self.drawn = 0
        self.steps = 0

    def __iter__(self):
        while self.drawn < len(self.tasks):
            self.drawn += 1
            yield self.tasks[self.drawn - 1]

    def state_dict(self):
        return {"counts": (self.drawn, self.steps), "bytes": b"\xff", "array": np.arange(3)}

    def load_state_dict(self, state):
        assert state["bytes"] == b"\xff"
        assert state["array"].tolist() == [0, 1, 2]
        self.drawn, self.steps = state["counts"]


def job_for(kind, tasks):
    store = "job"
    options = {"agent": agents.with_tool, "tools": {"counter": Tool("agents:counter")}}
    if kind in STREAMED:
        options["tasks"] = tasks
    elif kind == "transfer_queue":
        from quiesce import transfer_queue

        options["data_plane"] = transfer_queue.connect(os.environ["QUEUE"])
    elif kind == "journals":
        options = {
            "agent": journal_agents.play,
            "tools": {"links": Tool("journal_agents:links")},
            "trained_models": "policy",
            "sampling": {"temperature": 1.0},
        }
    elif kind == "shell":
        options = {"agent": TerminalAgent(agents.with_shell_state, image="repo")}
    elif kind == "container_shell":
        sandbox = ContainerSandbox(IMAGE, read_only="/usr")
        options = {"agent": TerminalAgent(agents.with_shell_state, sandbox=sandbox)}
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


async def played_steps(job, tasks, size):
    while batch := tasks[job.step * size :][:size]:
        yield await job.play(job.step + 1, batch)


async def push_weights(job):
    async with job.new_weights(generations="abort"):
        await agents.client.post(f"{MODEL}/weights", json=job.step)


def describe(rollout, step):
    fields = ("prompt_ids", "completion_ids", "logprobs", "mask", "policy_versions")
    [trajectory] = rollout.trajectories
    error = getattr(rollout, "error", None)  # 0.2.0 lacks it.
    return {
        "step": step,
        "result": rollout.result,
        "reward": None if error else rollout.reward,
        "error": error,
        "row": rollout.row,
        "trajectory": {name: getattr(trajectory, name) for name in fields},
    }


async def train(kind, tasks):
    size = len(tasks) if kind == "journals" else GROUPS_PER_STEP
    tasks = {"iterable": iter, "sampler": Sampler}.get(kind, list)(tasks)
    async with job_for(kind, tasks) as job:
        save_on_signal(job.save)
        weights = read_lines("checkpoint.jsonl") if job.step else []
        await push_weights(job)
        steps = job.stream(size) if kind in STREAMED else played_steps(job, tasks, size)
        async for groups in steps:
            weights += [describe(rollout, job.step) for group in groups for rollout in group]
            if kind == "sampler":
                tasks.steps += 1
                assert tasks.steps == job.step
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
