"""Agents and tools whose groups a crash makes start over, or catch up slowly."""

import asyncio
import contextlib
import os
import random
import socket
import subprocess
import sys
import time
import uuid
from collections import defaultdict
from pathlib import Path

import httpx
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import quiesce
from tests.jobs.agents import TOOL, client, prompt_of

SIZE = 3
JUDGE = "http://localhost:10"  # Nothing listens at this address.
BUSY_S = 3.0
_callers = defaultdict(set)


async def _turn(messages, model, text="Go on."):
    body = {"model": "m", "messages": messages}
    reply = (await client.post(f"{model}/chat/completions", json=body)).raise_for_status().json()
    messages += [reply["choices"][0]["message"], {"role": "user", "content": text}]


async def _rank(request):
    """Wait for the whole group, and then answer each member once a file has its number."""
    folder, member = Path(request.query_params["folder"]), request.query_params["member"]
    _callers[folder].add(member)
    (folder / f"call-{uuid.uuid4().hex}").write_text(str(os.getpid()))
    if len(_callers[folder]) < SIZE and (folder / "impatient").exists():
        (folder / "impatient").unlink()
        return JSONResponse("Siblings are missing.", 409)
    while len(_callers[folder]) < SIZE or not (folder / member).exists():  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    return JSONResponse(int(member) + 1)


judge = Starlette(routes=[Route("/rank", _rank)])


async def ask_judge(task, *, model, folder, own_limit_s=None, client_limit_s=None):
    """Score 0 unless the judge ranks the first of two turns. The second has a random prompt."""
    messages = [{"role": "user", "content": prompt_of(task)}]
    await _turn(messages, model, str(random.random()))
    params = {"folder": folder, "member": task["generation"]}
    reward = 0
    with contextlib.suppress(TimeoutError, httpx.HTTPError):
        async with asyncio.timeout(own_limit_s):
            rank = await client.get(f"{JUDGE}/rank", params=params, timeout=client_limit_s)
        reward = rank.raise_for_status().json()
    await _turn(messages, model)
    return reward


async def add_with_bonus(task, *, model, folder):
    """Have a step change the session by a call without a rollout. The total shows it once."""
    messages = [{"role": "user", "content": prompt_of(task)}]
    await client.post(f"{TOOL}/add", json={"n": 1})
    await _turn(messages, model, str(random.random()))

    def request_bonus():
        Path(folder, f"request-{uuid.uuid4().hex}").touch()
        while any(Path(folder).glob("request-*")):
            time.sleep(0.01)

    await asyncio.to_thread(quiesce.step(request_bonus))
    await _turn(messages, model)
    await _turn(messages, model)
    return (await client.post(f"{TOOL}/add", json={"n": 0})).json()["total"]


async def keep_busy(task, *, model=None):
    """Play three turns beside whatever the task's name says."""
    messages = [{"role": "user", "content": prompt_of(task)}]
    with contextlib.ExitStack() as stack:
        if task["name"] == "process":
            command = [sys.executable, "-c", "import sys; sys.stdin.read()"]
            stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE))  # noqa: ASYNC220
        elif task["name"] == "connection":
            stack.enter_context(socket.create_connection(("127.0.0.1", task["port"])))
        elif task["name"] == "steps":
            quiesce.step(list.append)([], 1)
        elif task["name"] == "work":
            await asyncio.to_thread(subprocess.run, ["sleep", str(BUSY_S)], check=True)
        for _ in range(3):
            await _turn(messages, model or os.environ["OPENAI_BASE_URL"])
    return 1.0
