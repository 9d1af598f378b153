"""A job to kill with SIGKILL: `python -m tests.unit.participants.local.killed_job ROOT`.

It prints one line when a model call is made, and another when the loop receives the reply. The
replies are random, so a turn that is generated twice can be detected.
"""

import asyncio
import json
import os
import random
import sys
from functools import partial

from quiesce import Config
from quiesce.local import LocalJob, checkpointed, play, recorded
from quiesce.participants.local import write_ahead

ROLLOUTS, TURNS = 6, 25


def report(*line):
    os.write(1, json.dumps(line).encode() + b"\n")


@checkpointed("step")
class Shell:
    def __init__(self):
        self.transcript = []

    def step(self, turn):
        self.transcript.append([turn, random.random()])
        return self.transcript[-1]


async def generate(name, turn, ids):
    report("made", name, turn)
    await asyncio.sleep(random.random() / 200)
    return {"token_ids": random.choices(range(99_999), k=50), "prompt_token_ids": list(ids)}


async def rollout(name):
    shell, ids, observed = Shell(), [], []
    for turn in range(TURNS):
        reply = await recorded([ids, observed], partial(generate, name, turn, ids))
        assert reply["prompt_token_ids"] == ids
        report("got", name, turn, reply["token_ids"], observed[-1:])
        ids += reply["token_ids"]
        step = partial(shell.step, turn)
        observed.append(await asyncio.to_thread(step) if turn % 2 else step())
    assert observed == shell.transcript


async def main(root):
    write_ahead.PATIENCE_S = 600.0  # A busy machine must not be mistaken for a slow disk.
    job = LocalJob(root, list, Config(snapshot_attempt_interval_s=0.03))
    async with job.running():
        await asyncio.gather(*(play(job, "g", n, partial(rollout, n)) for n in range(ROLLOUTS)))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
