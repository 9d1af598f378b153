"""Kills a job that calls a real model server, and compares its samples with an undisturbed run's.

When run as a program, this module is that job: python -m tests.jobs.model_drill URL API FOLDER.
"""

import asyncio
import json
import os
import signal
import sys
from functools import partial
from pathlib import Path

import httpx
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from quiesce import Job, Tool
from tests.jobs.model import wait_until
from tests.jobs.support import finish, python, saved_turns
from tests.model_servers.servers import MODEL

TURNS, KILL_TURN = 4, 2
COLUMNS = ("prompt_token_ids", "token_ids", "logprobs", "result")


async def chat(http, history):
    history.append({"role": "user", "content": f"Name {len(history) + 2} colours."})
    # llama.cpp's logprobs depend on how much of the prompt it has cached.
    body = {"model": MODEL, "temperature": 0, "max_tokens": 8, "cache_prompt": False}
    reply = await http.post("/v1/chat/completions", json=body | {"messages": history})
    text = reply.raise_for_status().json()["choices"][0]["message"]["content"]
    history.append({"role": "assistant", "content": text})


async def generate(http, history):
    history.append(100 + len(history))
    reply = await http.post("/generate", json={"input_ids": history})
    history += reply.raise_for_status().json()["output_ids"]


async def _wait(request):
    if "HOLD" in os.environ:
        await asyncio.Event().wait()
    return Response()


# A save does not wait for a stateless tool, so the rollout can stay in this one until the kill.
gate = Starlette(routes=[Route("/", _wait, methods=["POST"])])


async def agent(task, *, url, api):
    history = []
    async with httpx.AsyncClient(base_url=url, timeout=None, verify=False) as http:
        for turn in range(TURNS):
            if turn == KILL_TURN:
                (await http.post("http://gate/")).raise_for_status()
            await {"chat": chat, "generate": generate}[api](http, history)
    return {"reward": 1, "history": history}


async def main(url, api, folder):
    async with Job(
        folder,
        agent=partial(agent, url=url, api=api),
        tools={"gate": Tool("tests.jobs.model_drill:gate", mode="stateless")},
        model=url,
        group_size=1,
        config={"snapshot_attempt_interval_s": 0.05},
        policy_options={"tokens": "required", "reset_cache": False},
    ) as job:
        [[rollout]] = await job.play(1, [{}])
    print(json.dumps(rollout.row))


def drill(url: str, api: str, folder: Path) -> dict:
    """Return the training row of the restored rollout."""
    start = partial(python, "-m", __name__, url, api, cwd=folder)
    with start("killed", env={"HOLD": "1"}) as job:
        wait_until(lambda: job.poll() is not None or saved_turns(folder / "killed") == [KILL_TURN])
        job.kill()
        status, _, errors = finish(job)
        assert status == -signal.SIGKILL, errors
    rows = []
    for name in ("killed", "undisturbed"):
        with start(name) as job:
            status, output, errors = finish(job)
        assert status == 0, errors
        rows.append(json.loads(output))
    restored, undisturbed = rows
    assert restored["turns"] == TURNS
    assert restored["restored_at"] == [KILL_TURN]
    for column in COLUMNS:
        assert restored[column] == undisturbed[column], column
    return restored


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
