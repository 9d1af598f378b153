"""A tool whose command waits for input from later calls, with its agent and a trainer.

A `kind` is a key of `TOOLS`, or the URL at which the tool already runs.
"""

import asyncio
import json
import os
import sys
from collections import defaultdict
from functools import partial
from pathlib import Path

import httpx
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import quiesce

client = httpx.AsyncClient(timeout=600, verify=False)
histories = defaultdict(list)
inputs = defaultdict(asyncio.Queue)


async def _call(request):
    session = request.headers["x-quiesce-rollout"]
    body = await request.json()
    history = histories[session]
    history.append(body["text"])
    with open(body["log"], "a") as log:  # noqa: ASYNC230
        print(body["text"], file=log)
    if body["text"] == "crash":
        os._exit(1)
    if body["text"] == "run":
        typed = inputs[session]
        while await typed.get() != "end":
            pass
        history.append("exit")
    elif body["text"] != "look":
        inputs[session].put_nowait(body["text"])
    return JSONResponse(" ".join(history))


class HistoryCodec:
    def export_session(self, rollout_id):
        history = histories[rollout_id]
        if history.count("run") != history.count("exit"):
            history.append("exported in a call")
        return history

    def import_session(self, rollout_id, state):
        histories[rollout_id] = state

    def drop_session(self, rollout_id):
        histories.pop(rollout_id, None)
        inputs.pop(rollout_id, None)


app = Starlette(routes=[Route("/", _call, methods=["POST"])])
codec = HistoryCodec()
TOOLS = {"replay": {}, "forkable": {"forkable": True}, "codec": {"codec": codec, "forkable": True}}
BEFORE, ONE_OPEN, AMID, AFTER = range(4)  # its turns, by their place among the overlapping calls
HISTORY = "look run line end exit look run end exit"


async def agent(task, model=None):
    messages = []

    async def call(text):
        reply = await client.post("http://shell/", json={"text": text, "log": task["log"]})
        return reply.raise_for_status().json()

    async def turn(text):
        messages.append({"role": "user", "content": text})
        url = f"{model or os.environ['OPENAI_BASE_URL']}/chat/completions"
        reply = await client.post(url, json={"model": "m", "messages": messages})
        messages.append(reply.json()["choices"][0]["message"])

    await turn(await call("look"))
    command = asyncio.create_task(call("run"))
    await turn("started")
    await turn(await call(task.get("line", "line")))
    await call("end")
    await turn(await command)
    await call("look")
    history, _ = await asyncio.gather(call("run"), call("end"))
    return {"reward": float(history == HISTORY), "history": history}


def job_in(folder, model, kind, **config):
    where = {"app": app, **TOOLS[kind]} if kind in TOOLS else {"url": kind, "mode": "restart_only"}
    return quiesce.Job(
        folder / "job",
        agent=partial(agent, model=f"{model}/v1"),
        model=model,
        tools={"shell": quiesce.Tool(**where)},
        on_error="return",
        config={"snapshot_attempt_interval_s": 3600, **config},
    )


async def train(model, kind):
    """Play one rollout, and save once the file `save` exists."""
    save = Path("save")
    async with job_in(Path(), model, kind) as job:
        playing = asyncio.create_task(job.play(1, [{"log": str(Path.cwd() / "log")}]))
        while not playing.done():
            if save.exists():  # noqa: ASYNC240
                await job.save()
                save.unlink()  # noqa: ASYNC240
            await asyncio.sleep(0.01)
        [[rollout]] = await playing
        print(json.dumps({**(rollout.result or {}), "ran_again": rollout.ran_again}))


def main():
    asyncio.run(train(*sys.argv[1:]))
