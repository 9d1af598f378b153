"""Agents that turn their servers' errors into rewards, and a tool with its own session ids."""

import asyncio
import contextlib
import json
import os
import uuid
from pathlib import Path

import httpx
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from quiesce.gym import step
from quiesce.servers.agent import withholding

client = httpx.AsyncClient(timeout=None, verify=False)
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


async def retries_until_its_limit(task):
    with contextlib.suppress(httpx.HTTPStatusError):
        await ask(task["model"], task["name"], key="expired")
    with contextlib.suppress(TimeoutError):
        retry = ask(task["model"], task["name"], key=task["key"], user="retry")
        await asyncio.wait_for(retry, 1)
    return 0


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


async def grades_slowly(task):
    """Wait for the judge after any first reply, even a refusal."""
    reward = 1
    try:
        await ask(task["model"], task["name"] + " and so on" * 3, tools=[], tool_choice="required")
    except httpx.HTTPStatusError:
        reward = 0
    await ask(task["judge"], task["name"])
    return reward


async def _execute(request):
    """Answer with something that never recurs, or end the process."""
    if (await request.json())["code"] == "x":
        os._exit(3)
    return JSONResponse(f"{os.getpid()} {uuid.uuid4()}")


interpreter = Starlette(routes=[Route("/run", _execute, methods=["POST"])])


async def runs_its_replies(task):
    """Run two replies in a session, and comment on the end. Each prompt has the last output."""
    output = ""
    reward = 1
    for turn in range(2):
        code = await ask(task["model"], f"{task['name']} {turn} {output}")
        sending = client.post(f"{task['tool']}/run", json={"code": code})
        try:
            output = (await asyncio.wait_for(sending, task.get("limit_s"))).raise_for_status().text
        except (httpx.HTTPError, TimeoutError):
            reward = 0
    await ask(task["model"], f"{task['name']} scored {reward} {output}")
    return reward


async def fails_or_continues(task):
    if task["name"] == "t0":
        raise ValueError(f"A failure in process {os.getpid()}")
    await ask(task["model"], f"{task['name']} slow")
    return 1


async def _ask_with_aiohttp(url, prompt):
    import aiohttp  # late, as in a grader that is seldom needed

    body = {"model": "m", "messages": [{"role": "user", "content": prompt}]}
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=2)) as session:
        reply = await session.post(f"{url}/v1/chat/completions", json=body)
        return await reply.json()


async def has_its_own_limit(task):
    await ask(task["model"], f"{task['name']} first")
    url = task[task["asks"]]
    try:
        if task["way"] == "aiohttp":
            await _ask_with_aiohttp(url, task["name"])
        elif task["way"] == "wait_for":
            async with httpx.AsyncClient(timeout=None, verify=False) as own:
                body = {"model": "m", "messages": [{"role": "user", "content": task["name"]}]}
                await asyncio.wait_for(own.post(f"{url}/v1/chat/completions", json=body), 2)
        else:
            await ask(url, task["name"])
    except TimeoutError:
        return 0
    return 1


SCORES = {}


async def caches_its_scores(task):
    answer = await ask(task["model"], task["name"])
    if answer not in SCORES:
        try:
            SCORES[answer] = int(bool(await ask(task["judge"], answer)))
        except httpx.HTTPError:
            SCORES[answer] = 0
    return SCORES[answer]


async def has_mirror(task):
    """Search before each of three turns, at the first of the task's servers that answers."""
    async with httpx.AsyncClient(timeout=None) as http:
        for turn in range(3):
            for url in task["servers"]:
                with contextlib.suppress(httpx.TransportError):
                    if (found := await http.post(f"{url}/search", json=turn)).is_success:
                        break
            body = {"model": "m", "messages": [{"content": f"{found.text} {turn}"}]}
            await http.post(f"{task['model']}/v1/chat/completions", json=body)
    return float(found.is_success)


async def notes_tries(task):
    """Search as `has_mirror` does, but pass each try's status to a saved session."""
    withholding.FALLBACK_AFTER_S = 8.0
    async with httpx.AsyncClient(timeout=None) as http:
        for turn in range(3):
            for url in task["servers"]:
                found = await http.post(f"{url}/search", json=turn)
                await http.post(f"{task['notes']}/add/{found.status_code}")
                if found.is_success:
                    break
            body = {"model": "m", "messages": [{"content": f"{found.text} {turn}"}]}
            await http.post(f"{task['model']}/v1/chat/completions", json=body)
    return float(found.is_success)


async def notes_searches(task):
    """Pass each search's status to a saved session, and that session's answer to the model."""
    statuses = []
    for turn in range(3):
        statuses.append((await client.post(f"{task['search']}/search", json=turn)).status_code)
        note = await client.post(f"{task['notes']}/add/{statuses[-1]}")
        await ask(task["model"], f"{turn} {note.text}")
    return float(statuses == [200] * 3)


async def judges_searches(task):
    """Have `notes_searches` judged, and then use its session once more."""
    reward = await notes_searches(task)
    try:
        await ask(task["judge"], task["name"])
    except httpx.HTTPError:
        reward = 0
    await client.post(f"{task['notes']}/add/end")
    return reward


async def _echo(request):
    return JSONResponse(request.path_params["key"])


echo = Starlette(routes=[Route("/add/{key}", _echo, methods=["POST"])])


_TURNED_AWAY = set()


async def busy_once(scope, receive, send):
    """Turn away each task's first call, with the status and headers that the task names."""
    if scope["type"] == "http":
        task = await Request(scope, receive).json()
        response = Response("", task["status"], task["headers"])
        is_first = task["name"] not in _TURNED_AWAY
        _TURNED_AWAY.add(task["name"])
        await (response if is_first else Response(""))(scope, receive, send)
