"""An agent that hangs or kills its worker after two turns, in the way that its task names."""

import asyncio
import contextlib
import ctypes
import itertools
import os
import resource
import signal
import threading
import time
from pathlib import Path

from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from tests.jobs.agents import TOOL, blocking_client, client


def segfault():
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    ctypes.string_at(0)


async def swallow(times):
    for _ in range(times):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()


ACTS = {
    "segfault": segfault,
    "exit": lambda: os._exit(3),
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "block": lambda: threading.Event().wait(),
    "hold_gil": lambda: sum(itertools.repeat(0)),
    "nap": lambda: time.sleep(0.5),
    "swallow_thrice": lambda: swallow(3),
    "swallow_always": lambda: swallow(10**9),
}


async def _act(request):
    task = await request.json()
    act = ACTS.get(task.get("act"), lambda: None)
    if task.get("in_thread"):
        await asyncio.to_thread(act)
    else:
        act()
    return Response()


tool = Starlette(routes=[Route("/", _act, methods=["POST"])])


async def misbehave_in_tool(task, model):
    messages = [{"role": "user", "content": task["name"]}]
    for turn in range(3):
        (await client.post(TOOL, json=task if turn == 2 else {})).raise_for_status()
        await take_turn(model, messages)
    return 1


async def take_turn(model, messages):
    body = {"model": "m", "messages": messages}
    reply = await client.post(f"{model}/v1/chat/completions", json=body)
    messages += [reply.json()["choices"][0]["message"], {"role": "user", "content": "more"}]


def is_first_time(marker):
    with contextlib.suppress(FileExistsError):
        Path(marker).touch(exist_ok=False)
        return True
    return False


async def misbehave(task, model):
    """With a `marker`, only the first run acts, and later ones send another prompt."""
    acts = "marker" not in task or is_first_time(task["marker"])
    messages = [{"role": "user", "content": task["name"] if acts else "another prompt"}]
    for turn in range(3):
        if turn == 2 and acts and "act" in task:
            act = ACTS[task["act"]]
            if waiting := asyncio.to_thread(act) if task.get("in_thread") else act():
                await waiting
                if task["act"].startswith("swallow"):
                    break
        await take_turn(model, messages)
    return 1


async def wait_forever(task):
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        if "partial" not in task:
            raise
    return task["partial"]


async def call_blocking(task, model):
    body = {"model": "m", "messages": [{"role": "user", "content": "held"}]}
    blocking_client.post(f"{model}/v1/chat/completions", json=body)


def spin(task):
    try:
        for _ in itertools.count():
            pass
    finally:
        Path(task["marker"]).touch()


async def block_briefly(task):
    await asyncio.sleep(0.5)
    await asyncio.sleep(0)
    time.sleep(0.5)  # noqa: ASYNC251
    await asyncio.to_thread(time.sleep, 0.01)
    await asyncio.sleep(0.01)
    return 1
