"""An agent that shows the model a new screenshot in each turn."""

import base64
import os
import random
import subprocess

from tests.jobs.agents import client

TURNS = 3
SCREEN_CHARS = 80_000


def screen(turn):
    data = base64.b64encode(random.Random(turn).randbytes(SCREEN_CHARS * 3 // 4)).decode()
    return {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data}"}}


async def look(task, model):
    if task.get("runs_again"):
        subprocess.run(["true"], check=True)  # noqa: ASYNC221
    messages = []
    for turn in range(TURNS):
        image = screen(turn) | task.get("extra", {})
        messages.append({"role": "user", "content": "look é", "output": [image]})
        body = {"max_tokens": 100 - turn, "model": "m", "messages": messages}
        reply = await client.post(f"{model}/v1/chat/completions", json=body)
        messages.append(reply.json()["choices"][0]["message"])
    if task.get("exits"):
        os._exit(3)
    return 1
