"""Checkpointed environments that keep a list of actions. Each of their replies has a new id."""

import asyncio
import importlib
import inspect
import json
import os
import sqlite3
import subprocess
import sys
import tempfile
import time
import uuid
from pathlib import Path

import attrs
import httpx
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import quiesce

TURNS = 4
KILLED_AT = 2
TALLY = os.open(os.environ.get("TALLY", os.devnull), os.O_WRONLY | os.O_APPEND | os.O_CREAT)
client = httpx.AsyncClient(timeout=None)
blocking_client = httpx.Client(timeout=None)


class Service:
    """Keeps sessions, and answers a repeated key from its cache. Some kinds' calls can hang."""

    def __init__(self):
        self.sessions, self.by_key, self.hanging, self.hangs = {}, {}, set(), ()
        self.is_down = False  # until the next session is opened, for the kind "outage"
        self.app = Starlette(routes=[Route("/{verb}", self._serve, methods=["POST"])])

    async def _serve(self, request):
        verb, call = request.path_params["verb"], await request.json()
        if call["kind"] == "outage":  # Its session is named after its task.
            self.is_down &= verb != "open"
            if self.is_down:
                return JSONResponse(None, 503)
            if verb == "open":
                self.sessions.setdefault("outage", [])
                return JSONResponse("outage")
        if verb == "open":
            name = f"{call['kind']} {uuid.uuid4()}"
            self.sessions[name] = call.get("held", [])
            return JSONResponse(name)
        if (held := self.sessions.get(call["id"])) is None:
            return JSONResponse(None, 404)
        if verb == "close":
            del self.sessions[call["id"]]
        if verb != "act":
            return JSONResponse(held)
        if (key := call.get("key") or uuid.uuid4().hex) not in self.by_key:
            held.append(call["action"])
            self.by_key[key] = noted(kind := call["id"].split()[0], self.tally)
            while kind in self.hangs and len(held) > KILLED_AT:
                self.hanging.add(kind)
                await asyncio.sleep(0.01)
        return JSONResponse(self.by_key[key])


def noted(kind, tally=TALLY):
    os.write(tally, f"{kind}\n".encode())
    return uuid.uuid4().hex


@quiesce.checkpointed("reset", "act")
class Plain:
    def __init__(self, task):
        self.kind = task["kind"]

    def reset(self):
        self.held = []

    def act(self, action):
        self.held.append(action)
        return noted(self.kind)

    def read(self):
        return self.held


@quiesce.checkpointed("act")
class Timed(Plain):
    def act(self, action):
        self.ended = time.time()
        return super().act(action)


@quiesce.checkpointed("reset", "act")
class Async:
    def __init__(self, task):
        self.kind, self.task = task["kind"], task

    async def reset(self):
        self.held = []

    async def act(self, action):
        await asyncio.sleep(0.01)
        self.held.append(action)
        return noted(self.kind)

    async def read(self):
        return self.held


EMPTY = object()


class WithConstant(Plain):
    def reset(self):
        self.held = [EMPTY] * TURNS

    def act(self, action):
        self.held[self.held.index(EMPTY)] = action
        return noted(self.kind)


class Unpicklable(Plain):
    def reset(self):
        super().reset()
        self.numbers = (number for number in range(9))

    def act(self, action):
        super().act(action)
        return str(next(self.numbers))


@quiesce.checkpointed("reset", "act", complete=True)
class Database:
    """Its connection works only in the thread that has made it."""

    def __init__(self, task):
        self.kind, self.db = task["kind"], sqlite3.connect(":memory:", isolation_level=None)

    def __getstate__(self):
        return self.db.serialize()

    def __setstate__(self, state):
        self.db.deserialize(state)

    def reset(self):
        self.db.execute("create table held (action)")

    def act(self, action):
        self.db.execute("insert into held values (?)", [action])
        return noted(self.kind)

    def read(self):
        return [action for (action,) in self.db.execute("select * from held")]


@quiesce.checkpointed("reset", "act", complete=True, close="close")
class Folder:
    def __init__(self, task):
        self.kind, self.folder = task["kind"], tempfile.TemporaryDirectory()

    def reset(self):
        self.inner = tempfile.mkdtemp()

    def act(self, action):
        command = f"echo {action} >> list; rm -f last*; ln -s list last{action}"
        subprocess.run(command, shell=True, cwd=self.folder.name, check=True)
        Path(self.inner).rmdir()
        self.inner = tempfile.mkdtemp()
        return noted(self.kind)

    def read(self):
        [link] = Path(self.folder.name).glob("last*")
        return link.read_text().split()

    def close(self):
        Path(self.inner).rmdir()
        self.folder.cleanup()


class Remote:
    def __init__(self, task):
        self.kind, self.url = task["kind"], task["service"]

    def send(self, verb, **call):
        call |= {"id": getattr(self, "id", None), "kind": self.kind}
        return blocking_client.post(f"{self.url}/{verb}", json=call).raise_for_status().json()

    def reset(self):
        self.id = self.send("open")

    def act(self, action):
        key = quiesce.call_id() if "keyed" in self.kind else None
        return self.send("act", action=action, key=key)

    def read(self):
        return self.send("read")

    def close(self):
        self.send("close")


@quiesce.checkpointed("reset", "act", "read")
class Unattached(Remote):
    pass


@quiesce.checkpointed("reset", "act", "read", mode="attach", close="close")
class Attached(Remote):
    def attach(self):
        self.read()


@quiesce.checkpointed("reset", "act", "read", complete=True, close="close")
class Snapshotted(Remote):
    def __getstate__(self):
        return self.id, self.read()

    def __setstate__(self, state):
        self.id, held = state
        self.close()
        self.id = self.send("open", held=held)


@quiesce.checkpointed("reset", "act", "read", mode="attach", close="close", leave_out=["http"])
class AsyncAttached(Remote):
    async def send(self, verb, **call):
        call |= {"id": getattr(self, "id", None), "kind": self.kind}
        return (await self.http.post(f"{self.url}/{verb}", json=call)).raise_for_status().json()

    async def reset(self):
        self.http = client
        self.id = await self.send("open")

    async def attach(self):
        self.http = client
        await self.read()

    async def act(self, action):
        return await self.send("act", action=action, key=quiesce.call_id())

    async def read(self):
        return await self.send("read")

    async def close(self):
        await self.send("close")


@quiesce.checkpointed("reset", "act", complete=True)
class CallsModel:
    def __init__(self, task):
        self.kind, self.url = task["kind"], task["model"]

    async def reset(self):
        self.held = []

    async def act(self, action):
        self.held.append(action)
        messages = [{"role": "user", "content": f"inner {len(self.held)}"}]
        await client.post(self.url, json={"messages": messages})
        noted(self.kind)
        return "ok"

    async def read(self):
        return self.held


class TimesOut(Async):
    async def reset(self):
        self.held = ["never cleaned up"]
        try:
            await asyncio.sleep(3600)
        finally:
            self.held = []

    async def act(self, action):
        await super().act(action)
        return "ok"


@quiesce.checkpointed("reset", "act", "read")
@attrs.define
class Undeclared:
    """It hides its client from the verification, and has the `__setstate__` of attrs."""

    task: dict
    id: str = ""

    def send(self, verb, **call):
        call |= {"id": self.id, "kind": self.task["kind"]}
        post = importlib.import_module("httpx").post
        return post(f"{self.task['service']}/{verb}", json=call, timeout=None).json()

    def reset(self):
        self.id = self.send("open")

    def act(self, action):
        return self.send("act", action=action)

    def read(self):
        return self.send("read")


@quiesce.checkpointed("reset", "act", complete=True)
class Shares:
    """The agent scores the list that `reset` has returned."""

    def __init__(self, task):
        self.kind = task["kind"]

    def reset(self):
        self.held = []
        return self.held

    def act(self, action):
        self.held.append(action)
        noted(self.kind)
        return "ok"


@quiesce.checkpointed("reset", "act", complete=True)
class CallsBack(Shares):
    def reset(self):
        return self

    def act(self, action, note):
        note(action)
        noted(self.kind)
        return "ok"


CARTS = {}


async def cart(request):
    verb, call = request.path_params["verb"], await request.json()
    if verb == "open":
        CARTS[name := uuid.uuid4().hex] = []
        return JSONResponse(name)
    if verb == "act":
        CARTS[call["id"]].append(call["action"])
    return JSONResponse(noted("served") if verb == "act" else CARTS[call["id"]])


shop = Starlette(routes=[Route("/{verb}", cart, methods=["POST"])])


class Served(Remote):
    """It is not declared, because the job serves its app."""

    def __init__(self, task):
        self.kind, self.url = task["kind"], "http://shop"


KINDS = {
    "served": Served,
    "in_thread": Plain,
    "on_loop": Plain,
    "timed": Timed,
    "constant": WithConstant,
    "async": Async,
    "unpicklable": Unpicklable,
    "database": Database,
    "folder": Folder,
    "snapshot": Snapshotted,
    "attached": Attached,
    "keyed": Attached,
    "without_key": Attached,
    "expired": Attached,
    "outage": Attached,
    "async_attached": AsyncAttached,
    "calls_model": CallsModel,
    "times_out": TimesOut,
    "undeclared": Undeclared,
    "undeclared_mode": Unattached,
    "shares": Shares,
    "calls_back": CallsBack,
}


def result_of(env, messages, held):
    asked = [message["content"] for message in messages[1::2]]
    return {"reward": float(held == asked)}


def play_blocking(task):
    env, messages = KINDS[task["kind"]](task), [{"role": "user", "content": task["kind"]}]
    shared, noted_actions = env.reset(), []
    more = [noted_actions.append] if isinstance(env, CallsBack) else []
    for _ in range(TURNS):
        reply = blocking_client.post(task["model"], json={"messages": messages})
        messages.append(reply.json()["choices"][0]["message"])
        messages.append({"role": "user", "content": env.act(messages[-1]["content"], *more)})
        if isinstance(env, Database):  # The agent reads the state between two replayed calls.
            assert env.read() == [message["content"] for message in messages[1::2]]
    if isinstance(env, Shares):
        return result_of(env, messages, noted_actions if shared is env else shared)
    return result_of(env, messages, env.read())


async def agent(task):
    kind = KINDS[task["kind"]]
    if task["kind"] != "on_loop" and not inspect.iscoroutinefunction(kind.act):
        return await asyncio.to_thread(play_blocking, task)

    async def awaited(value):
        return await value if asyncio.iscoroutine(value) else value

    env, messages = kind(task), [{"role": "user", "content": task["kind"]}]
    try:
        async with asyncio.timeout(0.2 if kind is TimesOut else None):
            await awaited(env.reset())
    except TimeoutError:
        pass
    try:
        for _ in range(TURNS):
            reply = await client.post(task["model"], json={"messages": messages})
            messages.append(reply.json()["choices"][0]["message"])
            seen = await awaited(env.act(messages[-1]["content"]))
            messages.append({"role": "user", "content": seen})
        return result_of(env, messages, await awaited(env.read()))
    finally:
        if kind is AsyncAttached:
            await env.close()


def tasks(model, service, kinds=KINDS):
    return [{"kind": k, "model": f"{model}/v1/chat/completions", "service": service} for k in kinds]


async def train(model, service):
    tools = {"shop": quiesce.Tool(shop, codec=quiesce.SessionDict(CARTS))}
    job = quiesce.Job("job", agent=agent, model=model, tools=tools, on_error="return")
    async with job:
        groups = await job.play(1, tasks(model, service))
    rows = {
        kind: {"error": str(one.error)}
        if one.error
        else {**one.result, "ran_again": one.ran_again, "turns": one.turns}
        for kind, [one] in zip(KINDS, groups, strict=True)
    }
    print(json.dumps(rows))


def main():
    asyncio.run(train(*sys.argv[1:]))
