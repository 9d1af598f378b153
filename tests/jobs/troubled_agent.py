"""An agent of two turns, which meets its task's trouble in the second while a flag file exists."""

import asyncio
import json
import os
import signal
import threading

import httpx

client = httpx.AsyncClient(timeout=None, verify=False)


async def _ask(url, task, turn):
    messages = [{"role": "user", "content": task["name"]}] * (2 * turn + 1)
    headers = {"x-does": task["does"] if turn else ""}
    return await client.post(
        f"{url}/v1/chat/completions", json={"model": "m", "messages": messages}, headers=headers
    )


def _trouble(task):
    return task["does"] if os.path.exists(task["flag"]) else ""


async def play(task):
    await _ask(task["model"], task, 0)
    reply = await _ask(task["model"], task, 1)
    match _trouble(task):
        case "overflow":
            reply.raise_for_status()
        case "bug":
            return task["anwser"]
        case "raises":
            json.loads("{oops")
        case "waits":
            await asyncio.Event().wait()
        case "blocks":
            threading.Event().wait()
        case "dies":
            os.kill(os.getpid(), signal.SIGKILL)
    return reply.is_success and (await _ask(task["judge"], task, 1)).is_success
