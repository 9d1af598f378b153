"""Plays conversations in token mode, and prints the sequences of the last step."""

import asyncio
import json
import sys
from functools import partial

import httpx
from attrs import asdict

import quiesce
from quiesce.servers.policy.tokens.proof import QUESTION

ROLLOUTS, TURNS, LENGTH = 4, 3, 12


async def chat(task, *, url):
    """All rollouts begin with the same request, so only their identity distinguishes them."""
    messages = []
    async with httpx.AsyncClient(timeout=None, verify=False) as client:
        for question in task["questions"]:
            messages.append({"role": "user", "content": question})
            body = {"messages": messages, "max_tokens": LENGTH}
            reply = await client.post(f"{url}/v1/chat/completions", json=body)
            text = reply.json()["choices"][0]["message"]["content"]
            messages.append({"role": "assistant", "content": text})
    return 1.0


def job_in(folder, url, mode, workers):
    return quiesce.Job(
        folder,
        agent=partial(chat, url=url),
        model=url,
        group_size=ROLLOUTS,
        fingerprint="the same, with any number of workers",
        workers=int(workers),
        policy_options={"token_mode": mode},
        config={"snapshot_attempt_interval_s": 3600},  # What survives a kill is in the log.
    )


async def train(job):
    async with job:
        async with job.new_weights():
            pass
        if not job.step:  # So the first process samples with version 0, and later ones with 1.
            await job.play(1, [{"questions": [QUESTION[0]["content"]]}])
            await job.checkpoint(lambda: None)
        [group] = await job.play(2, [{"questions": list(map(str, range(TURNS)))}])
        counts = (await job.checkpoint(lambda: None)).facts["gym"]["token_mode"]
        costs = job.costs
    rollouts = [
        {"regenerated": one.regenerated, "sequences": list(map(asdict, one.trajectories))}
        for one in group
    ]
    return {"rollouts": rollouts, "counts": counts, "costs": costs}


if __name__ == "__main__":
    print(json.dumps(asyncio.run(train(job_in(*sys.argv[1:])))))
