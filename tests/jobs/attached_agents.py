"""An agent whose tool is a running server. Each of that server's replies has a new id."""

import asyncio
import json
import os
import random
import subprocess
import sys
import uuid
from collections import Counter
from functools import partial

import httpx
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import quiesce

TURNS = 4
KILLED_AT = 2
# A kind's words say how it finds its session, and what happens to it. A "lenient" one calls a
# server that starts an unknown session without an error, and so has an `attach` function.
KINDS = [
    "id",
    "id keyed in_call",
    "id in_call",
    "id expires",
    "id in_open",
    "id keyed in_open",
    "id keyed in_open expires",
    "id unclosed",
    "id commands",
    "number in_call",
    "header",
    "header keyed in_call",
    "header in_call",
    "header keyed in_open",
    "header expires",
    "header lenient",
    "header lenient expires",
    "header lenient refused",
]
client = httpx.AsyncClient(timeout=None)


class Service:
    """Finds sessions by the agent's own id or the rollout header, and caches results by key."""

    def __init__(self):
        self.sessions, self.by_key, self.hanging, self.hangs = {}, {}, set(), True
        self.calls = Counter()
        self.opened = Counter()
        self.closed = Counter()  # also if the session was gone
        self.app = Starlette(routes=[Route("/{verb}", self._serve, methods=["POST"])])

    async def _serve(self, request):
        verb, call = request.path_params["verb"], await request.json()
        kind = call["kind"]
        name = kind, call["id"] or request.headers["x-quiesce-rollout"]
        key = request.headers.get("idempotency-key") or uuid.uuid4().hex
        if verb == "open" and key in self.by_key:
            return JSONResponse([])
        if verb == "open" or ("lenient" in kind and verb not in ("exists", "close")):
            self.by_key |= {key: None} if verb == "open" else {}
            self.opened[kind] += name not in self.sessions
            self.sessions.setdefault(name, [])
            await self._hang_if("in_open" in kind, kind)
        self.closed.update([name] * (verb == "close"))
        if (held := self.sessions.get(name)) is None:
            return JSONResponse(None, 404)
        if verb == "close":
            del self.sessions[name]
        if verb != "act":
            return JSONResponse(held)
        if key not in self.by_key:
            held.append(call["action"])
            self.calls[kind] += 1
            self.by_key[key] = uuid.uuid4().hex
            await self._hang_if("in_call" in kind and len(held) > KILLED_AT, kind)
        return JSONResponse(self.by_key[key], 422 if "refused" in kind else 200)

    async def _hang_if(self, hangs, kind):
        while self.hangs and hangs:
            self.hanging.add(kind)
            await asyncio.sleep(0.01)


async def agent(task):
    kind = task["kind"]
    session = {"kind": kind, "id": None}
    if not kind.startswith("header"):
        session["id"] = uuid.uuid4().hex if kind.startswith("id") else random.randint(1, 10**9)

    async def call(verb, **fields):
        headers = {"idempotency-key": quiesce.call_id()} if "keyed" in kind else {}
        reply = await client.post(f"{task['tool']}/{verb}", json=session | fields, headers=headers)
        return reply.json()

    reads = range(2 * ("parallel" in kind))
    messages = [{"role": "user", "content": kind}]
    if "late" in kind:
        await client.post(task["model"], json={"messages": [{"role": "user", "content": "plan"}]})
    if "commands" in kind:
        await asyncio.to_thread(subprocess.run, "true", check=True)
    await call("open")
    try:
        for _ in range(TURNS):
            reply = await client.post(task["model"], json={"messages": messages})
            if len(messages) > 2 * KILLED_AT and "STOPS_EARLY" in os.environ:
                graded = await client.post("http://grader/read", json=session)
                return float(len(graded.json()) == KILLED_AT)
            messages.append(reply.json()["choices"][0]["message"])
            acting = call("act", action=messages[-1]["content"])
            seen, *_ = await asyncio.gather(acting, *[call("exists") for _ in reads])
            messages.append({"role": "user", "content": str(seen)})
        return float(await call("read") == [message["content"] for message in messages[1::2]])
    finally:
        if "unclosed" not in kind:
            await call("close")


def post_beside(verb, request):
    headers = {"x-quiesce-rollout": request.headers["x-quiesce-rollout"]}
    httpx.post(request.url.join(verb), content=request.content, headers=headers).raise_for_status()


attach = partial(post_beside, "exists")
close = partial(post_beside, "close")


def new_job(folder, model, strict, lenient, **options):
    tools = {
        "strict": quiesce.Tool(url=strict, mode="attach", close=close),
        "lenient": quiesce.Tool(url=lenient, mode="attach", attach=attach, close=close),
    }
    if grader := os.environ.get("GRADER"):
        tools["grader"] = quiesce.Tool(url=grader, mode="stateless")
    return quiesce.Job(folder, agent=agent, model=model, tools=tools, on_error="return", **options)


def tasks(model, strict, lenient, kinds=KINDS):
    chat = f"{model}/v1/chat/completions"
    return [
        {"kind": k, "model": chat, "tool": lenient if "lenient" in k else strict} for k in kinds
    ]


async def train(urls, kinds):
    async with new_job("job", *urls) as job:
        groups = await job.play(1, tasks(*urls, kinds))
    fields = "reward", "ran_again"
    rows = [{name: getattr(one, name) for name in fields} for [one] in groups]
    print(json.dumps(dict(zip(kinds, rows, strict=True))))


def main(kinds=KINDS):
    asyncio.run(train(sys.argv[1:], kinds))
