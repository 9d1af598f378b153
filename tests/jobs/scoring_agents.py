"""Agents that turn their servers' errors into rewards, and a tool with its own session ids."""

import json
import uuid
from pathlib import Path

import httpx
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce.gym import step

client = httpx.AsyncClient(timeout=None)
TOTALS = {}


async def _add(request):
    key = request.path_params["key"]
    if request.method == "DELETE":
        return JSONResponse(TOTALS.pop(key))
    TOTALS[key] = TOTALS.get(key, 0) + 1
    return JSONResponse(TOTALS[key])


counter = Starlette(routes=[Route("/add/{key}", _add, methods=["POST", "DELETE"])])


async def ask(url, prompt, *, key="", **fields):
    body = {"model": "m", "messages": [{"role": "user", "content": prompt}], **fields}
    reply = await client.post(f"{url}/v1/chat/completions", json=body, headers={"api-key": key})
    return reply.raise_for_status().json()["choices"][0]["message"]["content"]


async def runs_code(task):
    await ask(task["model"], task["name"])
    try:
        reply = await client.post(f"{task['tool']}/run", json=task, timeout=task.get("timeout_s"))
    except httpx.TimeoutException:
        return 0
    if task.get("closes"):
        await client.post(f"{task['tool']}/close")
    return int(reply.is_success)


@step
def _count(key):
    TOTALS[key] = TOTALS.get(key, 0) + 1
    return TOTALS[key]


async def counts_and_judges(task):
    """Count to three, and have each turn judged. Only an undisturbed count gives 6."""
    key = uuid.uuid4().hex
    reward = 0
    for turn in range(3):
        await ask(task["model"], f"{task['name']} {turn}")
        if task["tool"]:
            total = (await client.post(f"{task['tool']}/add/{key}")).raise_for_status().json()
        else:
            total = _count(key)
        try:
            reward += total * bool(await ask(task["judge"], f"{task['name']} {turn}"))
        except httpx.HTTPError:
            continue
    if task["tool"]:
        await client.delete(f"{task['tool']}/add/{key}")
    return reward


async def renews_its_token(task):
    for url in (task["model"], task["judge"]):
        await ask(url, f"{task['name']} first")
        try:
            await ask(url, task["name"], key="expired")
        except httpx.HTTPStatusError:
            await ask(url, task["name"], key="new")
    return 1


@step
def _fetch_token(path):
    return Path(path).read_text()


async def fetches_its_token(task):
    token = _fetch_token(task["token"])
    await ask(task["model"], task["name"])
    return bool(await ask(task["judge"], task["name"], key=token))


async def has_no_judge(task):
    await ask(task["model"], task["name"])
    return 0.5


async def needs_json(task):
    return json.loads(await ask(task["model"], task["name"]))["reward"]


async def scores_refusals(task):
    try:
        await ask(task["model"], task["name"])
        await ask(task["judge"], task["name"], temperature=0)
    except httpx.HTTPStatusError:
        return 0
    return 1
