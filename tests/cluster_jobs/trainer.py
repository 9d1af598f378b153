"""A trainer that evaluates each line of its input: python trainer.py MODEL OPTIONS.

Only the head has this script and the modules `agents` and `workload`.
"""

import asyncio
import ctypes
import inspect
import json
import signal
import sys
import threading
import time

import agents
import ray
import workload

import quiesce
from quiesce.jobs.cluster import appender
from quiesce.util.daemons import to_daemon

MODEL = sys.argv[1]
UNPICKLABLE = threading.Lock()  # This forces workers to import this script.
HISTORY_COLUMNS = (
    "incarnation",
    "restored_at",
    "recovered_at",
    "regenerated_at",
    "attempts",
    "clock_lag_s",
)


async def agent(task):
    assert not UNPICKLABLE.locked()
    return await agents.add_up(task, model=f"{MODEL}/v1")


def samples(groups):
    """Return everything that a trainer receives, except the columns that record restores."""
    return [
        {name: value for name, value in rollout.row.items() if name not in HISTORY_COLUMNS}
        | {"result": rollout.result}
        for group in groups
        for rollout in group
    ]


def unfinished_turns(root):
    return [it.turns for it in quiesce.rollouts.read(root) if not it.finished]


def as_another_user(**options):
    """Return the options, and make the trainer's view of its folder differ from Ray's."""
    appender.view_of = lambda _: ()
    return options


class Commands:
    def __init__(self, job, output):
        self.job, self._output = job, output

    def reply(self, value):
        print(json.dumps(value, default=repr), file=self._output, flush=True)

    def play(self, tasks):
        self._playing = asyncio.create_task(self.job.play(self.job.step + 1, tasks))

    async def played(self):
        return samples(await self._playing)

    async def checksums(self):
        rollouts = [rollout for group in await self._playing for rollout in group]
        return [workload.checksum_of(it.trajectories, it.reward) for it in rollouts]

    def crash(self):
        signal.raise_signal(signal.SIGKILL)

    async def evaluate(self, tasks):
        return samples(await self.job.evaluate(tasks))

    async def save(self):
        """Return the turns of the unfinished rollouts, once a snapshot has at least those."""
        turns = await to_daemon(unfinished_turns, self.job._runtime.root)
        while not isinstance(await self.job.save(), quiesce.Saved):  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        return turns

    async def update_weights(self):
        """Reply inside the pause, and end it at the next line of input."""
        async with self.job.new_weights():
            self.reply("paused")
            await to_daemon(sys.stdin.readline)

    def hold_gil(self):
        """Reply, and let no thread run until the next line of input, which must be empty."""
        self.reply("holding")
        ctypes.PyDLL(None).read(0, ctypes.create_string_buffer(1), 1)

    def drain(self, address):
        """Drain a node with the request that Ray's autoscaler and `ray drain-node` send."""
        [node] = [it["NodeID"] for it in ray.nodes() if it["NodeManagerAddress"] == address]
        gcs, preemption = ray._private.worker.global_worker.gcs_client, 2
        return gcs.drain_node(node, preemption, "a test", int(time.time() + 600) * 1000)[0]


async def main():
    output, sys.stdout = sys.stdout, sys.stderr  # Ray prints the logs of its workers.
    options = {
        "folder": "run", "agent": agent, "model": MODEL, "tools": {agents.TOOL: agents.counter},
        "fingerprint": "the same, with any options",
        "group_size": 2, "cluster": "ray", "policy_options": {"reset_cache": False},
    }  # fmt: skip
    async with quiesce.Job(**options | eval(f"dict({sys.argv[2]})")) as job:
        commands = Commands(job, output)
        names = {name: getattr(commands, name) for name in dir(commands)}
        while line := await to_daemon(sys.stdin.readline):
            value = eval(line, names)
            commands.reply(await value if inspect.isawaitable(value) else value)


if __name__ == "__main__":
    asyncio.run(main())
