"""Agents whose third action waits to be killed, before it asks for its key or without asking."""

import asyncio
import json
import os
import sys
import uuid
from pathlib import Path

import httpx

import quiesce
from quiesce.gym import step

TURNS = 4
KILLED_AT = 2
client = httpx.AsyncClient()


async def wait_for_kill(turn):
    if turn == KILLED_AT and (flag := os.environ.get("WAITS_FOR_KILL")):
        Path(flag).mkdir()  # noqa: ASYNC240
        await asyncio.Event().wait()


async def act(url, turn, *, is_keyed):
    call = {"turn": turn}
    if is_keyed:
        await wait_for_kill(turn)
        call["key"] = quiesce.call_id()
    seen = (await client.post(url, json=call)).raise_for_status().json()
    await wait_for_kill(turn)
    return seen


@quiesce.checkpointed("act", mode="attach")
class Session:
    async def attach(self):
        pass

    async def act(self, url, turn, *, is_keyed):
        return await act(url, turn, is_keyed=is_keyed)


async def agent(task):
    send = step(act) if task["kind"] == "step" else Session().act
    url = f"{task['server']}/{uuid.uuid4().hex}"
    for turn in range(TURNS):
        messages = [{"role": "user", "content": f"turn {turn}"}]
        await client.post(f"{task['model']}/v1/chat/completions", json={"messages": messages})
        seen = await send(url, turn, is_keyed=turn != KILLED_AT or task["asks"])
    return float(seen == list(range(TURNS)))


def main():
    task = json.loads(sys.argv[1])
    with quiesce.BlockingJob("job", agent=agent, model=task["model"]) as job:
        [[rollout]] = job.play(1, [task])
    print(json.dumps([rollout.reward, rollout.ran_again]))
