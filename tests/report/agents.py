"""An agent whose task says how it ends, and a trainer for it: `python -m ... URL`."""

import asyncio
import json
import os
import sys

import httpx

import quiesce

TURNS = 3


async def agent(task):
    """Talk for three turns. The reward is the task's, plus a tenth of the sample's number."""
    messages = [{"role": "user", "content": f"{task['name']}/{task['generation']}"}]
    async with httpx.AsyncClient(base_url=task["url"], timeout=None) as client:
        for _ in range(TURNS):
            body = {"model": task["text"], "messages": messages, "temperature": 0.5}
            reply = await client.post("/v1/chat/completions", json=body)
            messages.append(reply.json()["choices"][0]["message"])
            messages.append({"role": "user", "content": f"I saw {os.environ['SEARCH_API_KEY']}"})
    if task["reward"] == "raise":
        raise ValueError(task["text"])
    return None if task["reward"] is None else task["reward"] + task["generation"] / 10


def check_seed(seed):
    raise ValueError(f"seed {seed} is unlucky")


def flaky(task):
    """Name no model, and fail at one of two places unless REPAIRED is set."""
    body = {"messages": [{"role": "user", "content": str(task["seed"])}]}
    httpx.post(f"{task['url']}/v1/chat/completions", json=body)
    if "REPAIRED" not in os.environ:
        if task["seed"] < 2:
            raise KeyError("rare")
        if task["seed"] < 12:
            check_seed(task["seed"])
    return 1.0


async def train(url):
    """Play each list in steps.json as a step, evaluate, and print each step's mean reward."""
    with open("steps.json") as file:  # noqa: ASYNC230
        steps = json.load(file)
    job = quiesce.Job("job", agent=agent, model=url, group_size=2, on_error="return")
    async with job:
        for step in range(job.step + 1, len(steps) + 1):
            await job.play(step, steps[step - 1])
            await job.checkpoint(lambda: None)
            print(job.metrics()["reward/mean"], flush=True)
        await job.evaluate(steps[0][:1])


if __name__ == "__main__":
    asyncio.run(train(sys.argv[1]))
