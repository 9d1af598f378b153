"""An agent whose environment has a state that each call replaces, and a trainer that plays it."""

import asyncio
import json
import os
import random
import re
import sys
import zlib
from pathlib import Path

import httpx

import quiesce
from tests.jobs.environment_agents import TALLY

client = httpx.AsyncClient(timeout=None)


@quiesce.checkpointed("act")
class Screen:
    """Each picture follows from the one before, so a wrong state changes all later results."""

    def __init__(self, size_bytes):
        self.picture = bytes(size_bytes)

    async def act(self, action):
        os.write(TALLY, b"act\n")
        self.picture = random.Random(self.picture[:64] + action.encode()).randbytes(
            len(self.picture)
        )
        return str(zlib.crc32(self.picture))


async def agent(task, changes_at=None):
    screen = Screen(task["size_bytes"])
    messages = [{"role": "user", "content": task["name"]}]
    body = {"messages": messages}
    for turn in range(task["turns"]):
        if turn == changes_at:
            body["user"] = "changed"
        reply = await client.post(task["model"], json=body)
        messages.append(reply.json()["choices"][0]["message"])
        messages.append({"role": "user", "content": await screen.act(messages[-1]["content"])})
    return {"reward": zlib.crc32(screen.picture), "said": [it["content"] for it in messages]}


async def doubles_reward(task):
    result = await agent(task)
    return result | {"reward": 2 * result["reward"]}


def task_for(model, turns=4, size_bytes=20_000):
    url = f"{model}/v1/chat/completions"
    return {"name": "screen", "model": url, "turns": turns, "size_bytes": size_bytes}


def peak_mb(pid):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) >> 10


async def train(model, task):
    from tests.jobs.support import descendants

    async with quiesce.Job("job", agent=agent, model=model, group_size=1) as job:
        [[rollout]] = await job.play(1, [json.loads(task)])
        workers = [pid for pid, name in descendants(os.getpid()).items() if "agent" in name]
        peaks = {"trainer": peak_mb(os.getpid()), "worker": max(map(peak_mb, workers))}
    print(json.dumps({"result": rollout.result, "ran_again": rollout.ran_again, "peaks": peaks}))


def main():
    asyncio.run(train(*sys.argv[1:]))
