"""An agent whose task says where a kill finds it, and a trainer for it: `python -m ... URL`."""

import asyncio
import json
import os
import sys
from pathlib import Path

import httpx

import quiesce

TURNS = 3
PROMPT = os.environ.get("PROMPT", "Go on")
IS_FIRST_START = "FIRST_START" in os.environ


def parse(reply):
    return {"service": "hunter2hunter2"}[reply]


async def agent(task):
    messages = [{"role": "user", "content": f"{task['name']}/{task['generation']}"}]
    async with httpx.AsyncClient(base_url=task["url"], timeout=None) as client:
        for turn in range(TURNS):
            if turn and task["name"] == "sleeps" and IS_FIRST_START:
                await asyncio.Event().wait()
            reply = await client.post("/v1/chat/completions", json={"messages": messages})
            messages.append(reply.json()["choices"][0]["message"])
            messages.append({"role": "user", "content": PROMPT})
    if task["name"] == "raises":
        parse(os.environ["SEARCH_API_KEY"])
    return task.get("reward", 1.0)


async def train(url):
    """Play each list in steps.json as a step, and evaluate after the first."""
    steps = json.loads(Path("steps.json").read_text())  # noqa: ASYNC240
    options = json.loads(os.environ.get("OPTIONS", "{}"))
    async with quiesce.Job("out", agent=agent, model=url, group_size=2, **options) as job:
        for step in range(job.step + 1, len(steps) + 1):
            async with job.new_weights():
                pass
            if step == 2:
                await job.evaluate([{"name": "exam", "url": url, "reward": 100.0}])
            await job.play(step, steps[step - 1])
            await job.checkpoint(lambda: None)


if __name__ == "__main__":
    asyncio.run(train(sys.argv[1]))
