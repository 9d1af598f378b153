"""A program for 0.2.0 whose agent's module has a thread that samples from the model all the time.

It has taken the upgrade step, and does that in a step.
It writes the rewards that the agent gets in plain Python, and those that it gets in a job.
"""

import asyncio
import json
import os
import threading
import time
from pathlib import Path

import httpx

import quiesce

MODEL = os.environ["MODEL"]
TASKS = [{"question": f"What follows {n}?"} for n in range(2)]
checks = []


def body_of(text):
    return {"model": "policy", "messages": [{"role": "user", "content": text}]}


@quiesce.step
def ping(client):
    return client.post(f"{MODEL}/chat/completions", json=body_of("ping")).is_success


def check_health():
    with httpx.Client(timeout=None) as client:
        while True:
            checks.append(ping(client))
            time.sleep(0.1)


threading.Thread(target=check_health, daemon=True).start()


async def agent(task):
    async with httpx.AsyncClient(timeout=None) as client:
        response = await client.post(f"{MODEL}/chat/completions", json=body_of(task["question"]))
    # The first of these checks may have begun before the rollout.
    wanted = len(checks) + 2
    while len(checks) < wanted:  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    return float(response.json()["choices"][0]["message"]["content"][:2])


async def main():
    plain = [await agent(task) for task in TASKS]
    async with quiesce.Job("job", agent="health_check:agent", model=MODEL) as job:
        groups = await job.play(1, TASKS)
    return {"plain": plain, "job": [rollout.reward for [rollout] in groups]}


if __name__ == "__main__":
    Path("rewards.json").write_text(json.dumps(asyncio.run(main())))
