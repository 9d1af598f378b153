"""A program for 0.2.0 whose agent asks a second judge if the first one fails.

It writes the rewards that the agent gets in plain Python, and those that it gets in a job.
"""

import asyncio
import json
import os
from pathlib import Path

import httpx

import quiesce

MODEL = os.environ["MODEL"]
JUDGES = {"first": os.environ["FIRST_JUDGE"], "second": os.environ["OTHER_HOST"]}
TASKS = [{"question": f"What follows {n}?"} for n in range(4)]


async def ask(url, model, text):
    body = {"model": model, "messages": [{"role": "user", "content": text}]}
    async with httpx.AsyncClient(timeout=None) as client:
        response = await client.post(f"{url}/chat/completions", json=body)
    return response.raise_for_status().json()["choices"][0]["message"]["content"]


async def agent(task):
    answer = await ask(MODEL, "policy", task["question"])
    for judge, url in JUDGES.items():
        try:
            verdict = await ask(url, judge, f"Grade {answer}")
        except httpx.HTTPStatusError:
            continue
        return float(verdict[:2])
    return 0.0


async def main():
    plain = [await agent(task) for task in TASKS]
    async with quiesce.Job("job", agent=agent, model=MODEL) as job:
        groups = await job.play(1, TASKS)
    return {"plain": plain, "job": [rollout.reward for [rollout] in groups]}


if __name__ == "__main__":
    Path("rewards.json").write_text(json.dumps(asyncio.run(main())))
