"""Agents that keep a list of their actions outside their process, under a new id each."""

import asyncio
import contextlib
import json
import sqlite3
import sys
import uuid
from collections import defaultdict
from functools import partial
from pathlib import Path

import httpx
import numpy as np
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import quiesce
from quiesce.gym import step

TURNS = 4
sessions = defaultdict(dict)
client = httpx.AsyncClient()


async def in_memory(request):
    """A session has to be opened by its turn 0. An equal `key` makes a call safe to repeat."""
    name, call = request.path_params["name"], await request.json()
    name = request.headers["x-quiesce-rollout"] if name == "header" else name
    if call["turn"] and name not in sessions:
        return JSONResponse(None, 404)
    if call["turn"] == -1:
        return JSONResponse(sessions.pop(name))
    sessions[name][call.get("key", len(sessions[name]))] = call["turn"]
    return JSONResponse("ok" if call["turn"] < TURNS - 1 else list(sessions[name].values()))


async def on_disk(request):
    """The app chooses the id, and names a row of one database after it."""
    name, call = request.path_params["name"], await request.json()
    if name == "new":
        return JSONResponse([uuid.uuid4().hex, int(np.random.default_rng().integers(1 << 30))])
    with contextlib.closing(sqlite3.connect("db", isolation_level=None)) as db:
        db.execute("create table if not exists turns (name, turn)")
        db.execute("insert into turns values (?, ?)", (name, call["turn"]))
        turns = [turn for (turn,) in db.execute("select turn from turns where name = ?", (name,))]
    return JSONResponse("ok" if call["turn"] < TURNS - 1 else turns)


memory_app = Starlette(routes=[Route("/{name}", in_memory, methods=["POST"])])
disk_app = Starlette(routes=[Route("/{name}", on_disk, methods=["POST"])])


async def post(url, call):
    return (await client.post(url, json=call)).raise_for_status().json()


def post_blocking(url, call):
    return httpx.post(url, json=call).raise_for_status().json()


class Sender:
    def __init__(self):
        self.turns = []

    @step(repeatable=True)
    async def post(self, url, call):
        self.turns.append(call["turn"])
        return await post(url, call)


async def post_with_key(url, call):
    return await post(url, call | {"key": quiesce.call_id()})


SENDERS = {
    "step": step(post),
    "keyed": step(post_with_key),
    "repeatable": step(post, repeatable=True),
    "process": partial(asyncio.to_thread, step(post_blocking, process=True)),
}


async def agent(task, kind, model, server):
    send = {**SENDERS, "counted": Sender().post}.get(kind, post)
    name, secret = "header" if kind == "forkable" else uuid.uuid4().hex, ""
    if kind == "disk":
        name, secret = await post(f"{server}/new", {})
    messages = [{"role": "user", "content": "go"}]
    try:
        for turn in range(TURNS):
            reply = await post(f"{model}/v1/chat/completions", {"messages": messages})
            call = {"turn": turn, **({"key": str(turn)} if kind == "repeatable" else {})}
            seen = await send(f"{server}/{name}", call)
            messages += [reply["choices"][0]["message"], {"role": "user", "content": f"{secret}"}]
        return {"reward": float(seen == list(range(TURNS)))}
    finally:
        if kind in ("step", "keyed"):
            await send(f"{server}/{name}", {"turn": -1})


async def train(kind, model, server):
    """Play one rollout, and save once the file `save` exists."""
    tool = {
        "disk": quiesce.Tool(disk_app, url=server),
        "url": quiesce.Tool(url=server, mode="replay"),
        "forkable": quiesce.Tool(url=server, mode="replay", forkable=True),
    }.get(kind)
    job = quiesce.Job(
        "job",
        agent=partial(agent, kind=kind, model=model, server=server),
        model=model,
        tools={"tool": tool} if tool else {},
        on_error="return",
        config={"snapshot_attempt_interval_s": 3600},
    )
    async with job:
        playing = asyncio.create_task(job.play(1, [{}]))
        while not playing.done():
            if Path("save").exists():  # noqa: ASYNC240
                await job.save()
                Path("save").unlink()  # noqa: ASYNC240
            await asyncio.sleep(0.01)
        [[rollout]] = await playing
        print(json.dumps([rollout.result, rollout.ran_again, rollout.attempts]))


def main():
    asyncio.run(train(*sys.argv[1:]))
