"""An agent and its tool, as a user would write them.

Each simulated process imports this module anew, and so has its own client, semaphore and sessions.
The field `habits` of a task says what the agent does besides calling the model and the tool.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import uuid
from functools import partial

import httpx
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce import call_id, checkpointed, step

MODEL_URL = "http://model/v1"
TOOL_URL = "http://shell"
MODEL_LIMIT_S = 5
TOOL_LIMIT_S = 45
CLIENT_LIMIT_S = 600
OVERRUN_S = 2  # A bad sample makes a call outlast its client's timeout by this much.
# A reply is a number, and its thousands say what it does to the tool or the judge.
THOUSANDS = {
    "tool_500": 500,
    "tool_502": 502,
    "tool_504": 504,
    "tool_timeout": 600,
    "judge_500": 700,
    "judge_timeout": 800,
}

client = httpx.AsyncClient(timeout=CLIENT_LIMIT_S, verify=False, trust_env=False)
slots = asyncio.Semaphore(2)
received = set()  # The oracle reads these ids of replies.


async def agent(task):
    """Return a reward, everything that the agent saw, and the ids of the policy's replies."""
    habits = task["habits"]
    name = f"{task['name']}.{task['generation']}"
    messages = [{"role": "user", "content": name}]
    if "seeds" in habits:
        random.seed(task["name"])
        messages.append({"role": "user", "content": f"Your number is {random.randrange(1000)}."})
    session = uuid.uuid4().hex
    if task["tool"] == "client":
        session = Shell(name, has_keys=task["has_keys"])
        await session.open()
    elif task["tool"] == "attached":
        session = "" if task["finds_by_header"] else session
        (await post("open", session, {"caller": name}, task["has_keys"])).raise_for_status()
    headers = {"authorization": "Bearer first-token"}
    seen = []
    reply_ids = []
    for commands in task["commands"][task["generation"]]:
        try:
            reply_id, text = await ask_policy(task, messages, headers)
        except (TimeoutError, httpx.HTTPError) as error:
            if "catches" not in habits:
                raise
            seen.append(f"model: {describe(error)}")
            return {"reward": 0.0, "seen": seen, "reply_ids": reply_ids}
        reply_ids.append(reply_id)
        requests = [{"caller": name, "value": int(text), **command} for command in commands]
        outputs = await asyncio.gather(*(use_tool(task, session, it) for it in requests))
        seen += [f"model: {text}", *(f"tool: {output}" for output in outputs)]
        messages.append({"role": "assistant", "content": text})
        messages.append({"role": "user", "content": " ".join(outputs)})
    for criterion in ("correct", "concise") if task["judge_url"] else ():
        question = [*messages, {"role": "user", "content": f"Is that {criterion}?"}]
        seen.append(f"judge: {await ask_judges(task, question, headers)}")
    return {"reward": sum("".join(seen).encode()) % 64 / 64, "seen": seen, "reply_ids": reply_ids}


def describe(error):
    if isinstance(error, httpx.HTTPStatusError):
        return f"status {error.response.status_code}"
    return "timeout" if isinstance(error, TimeoutError | httpx.TimeoutException) else "no answer"


def timeout_of(task, server):
    return task["timeouts_s"].get(server, CLIENT_LIMIT_S)


async def ask_policy(task, messages, headers):
    habits = task["habits"]
    timeout_s = MODEL_LIMIT_S if "limits_client" in habits else timeout_of(task, "model")
    body = {"model": "policy", "messages": messages, "stream": "streams" in habits}
    async with (
        slots if "shares_slots" in habits else contextlib.nullcontext(),
        asyncio.timeout(MODEL_LIMIT_S if "limits_model" in habits else None),
    ):
        return await chat(MODEL_URL, body, headers, timeout_s)


async def ask_judges(task, question, headers):
    """Return the first verdict, or else the last error."""
    for model in ("judge", "backup") if "falls_back" in task["habits"] else ("judge",):
        body = {"model": model, "messages": question}
        try:
            _, verdict = await chat(task[f"{model}_url"], body, headers, timeout_of(task, "judge"))
            break
        except httpx.HTTPError as error:
            verdict = describe(error)
    return verdict


async def chat(url, body, headers, timeout_s):
    send = partial(client.post, f"{url}/chat/completions", json=body, timeout=timeout_s)
    response = await send(headers=headers)
    if response.status_code == 401:
        headers["authorization"] = "Bearer renewed-token"
        response = await send(headers=headers)
    response.raise_for_status()
    if not body.get("stream"):
        received.add(response.json()["id"])
        return response.json()["id"], response.json()["choices"][0]["message"]["content"]
    events = [json.loads(line[5:]) for line in response.text.splitlines() if "{" in line]
    received.add(events[0]["id"])
    return events[0]["id"], "".join(it["choices"][0]["delta"].get("content", "") for it in events)


async def use_tool(task, session, request):
    try:
        async with asyncio.timeout(TOOL_LIMIT_S if "limits_tool" in task["habits"] else None):
            if task["tool"] == "function":
                return await execute([], request)
            if task["tool"] == "step":
                return await execute_in_step(request)
            body = {**request, "timeout_s": timeout_of(task, "tool")}
            if task["tool"] == "client":
                return await session.execute(body)
            session = "" if task["tool"] == "stateless" else session
            response = await post("execute", session, body, task.get("has_keys"))
            return response.raise_for_status().json()
    except (TimeoutError, httpx.HTTPError) as error:
        return describe(error)


async def post(verb, session, body, has_key=False):
    return await client.post(
        f"{TOOL_URL}/{verb}",
        params={"session": session} if session else {},
        json=body,
        headers={"idempotency-key": call_id()} if has_key else {},
        timeout=body.get("timeout_s", CLIENT_LIMIT_S),
    )


async def post_beside(path, request):
    headers = {"x-quiesce-rollout": request.headers["x-quiesce-rollout"]}
    url = request.url.copy_with(path=path)
    (await client.post(url, content=request.content, headers=headers)).raise_for_status()


attach = partial(post_beside, "/exists")
close = partial(post_beside, "/close")


@checkpointed("open", "execute", mode="attach", close="close")
class Shell:
    def __init__(self, caller, *, has_keys):
        self.caller = caller
        self.has_keys = has_keys

    async def open(self):
        self.id = uuid.uuid4().hex
        await post("open", self.id, {"caller": self.caller})

    async def execute(self, command):
        response = await post("execute", self.id, command, self.has_keys)
        return response.json() if response.is_success else f"status {response.status_code}"

    async def attach(self):
        (await post("exists", self.id, {})).raise_for_status()

    async def close(self):
        await post("close", self.id, {})


# -- the tool --------------------------------------------------------------------------------------

executed = []  # The oracle reads this.
sessions = {}


async def execute(history, request):
    """Run a command. Its output shows each earlier command of its terminal, and so any repeat."""
    executed.append(request)
    history.append([request["terminal"], request["value"]])
    output = str([value for terminal, value in history if terminal == request["terminal"]])
    await asyncio.sleep(request["takes_s"])
    return output


@step
async def execute_in_step(request):
    return await execute([], request)


def flaw_of(value):
    return next((flaw for flaw, code in THOUSANDS.items() if code == value // 1000), "")


async def respond(history, body):
    flaw = flaw_of(body["value"]) if body["terminal"] == 0 else ""
    if flaw == "tool_timeout":
        body["takes_s"] = body["timeout_s"] + OVERRUN_S
    elif flaw.startswith("tool"):
        body["status"] = THOUSANDS[flaw]
    return JSONResponse(await execute(history, body), body["status"])


def app_with(session_of):
    async def serve(request):
        body = await request.json()
        history = sessions.setdefault(session_of(request), []) if request.query_params else []
        return await respond(history, body)

    return Starlette(routes=[Route("/execute", serve, methods=["POST"])])


class Codec:
    def export_session(self, name):
        return list(sessions.get(name, ()))

    def import_session(self, name, state):
        sessions[name] = list(state)

    def drop_session(self, name):
        sessions.pop(name, None)


app = app_with(lambda request: request.query_params["session"])
# Codecs and forks need an app that finds its sessions by this header.
app_by_header = app_with(lambda request: request.headers["x-quiesce-rollout"])
codec = Codec()
