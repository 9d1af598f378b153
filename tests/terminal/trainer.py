"""Runs the folder `tasks` in a Job. The arguments are the agent, the sandbox and the model's URL.

On SIGUSR1 it saves, and then creates the file `saved`.
"""

import asyncio
import json
import signal
import sys
from functools import partial
from pathlib import Path

from quiesce import CommandAgent, Job, Saved, TerminalAgent, harbor
from tests.jobs.agents import client

PROGRAM = """
import json, os, subprocess, sys, urllib.request

url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
headers = dict([("content-type", "application/json"), ("x-stainless-timeout", "600")])
messages = [dict(role="user", content=sys.argv[1])]
while True:
    request = urllib.request.Request(url, json.dumps(dict(messages=messages)).encode(), headers)
    messages.append(json.load(urllib.request.urlopen(request))["choices"][0]["message"])
    if messages[-1]["content"] == "done":
        break
    ended = subprocess.run(["bash", "-c", messages[-1]["content"]], capture_output=True, text=True)
    messages.append(dict(role="user", content=ended.stdout + ended.stderr))
"""


async def loop(task, terminal, *, url):
    messages = [{"role": "user", "content": task["instruction"]}]
    while True:
        reply = await client.post(
            f"{url}/chat/completions", json={"messages": messages}, timeout=None
        )
        messages.append(reply.json()["choices"][0]["message"])
        if (command := messages[-1]["content"]) == "done":
            return
        messages.append({"role": "user", "content": (await terminal.exec(command)).output})


def agent_for(kind, sandbox, url, **options):
    if kind == "program":
        return CommandAgent(["python3", "-c", PROGRAM, "{instruction}"], sandbox=sandbox, **options)
    reexecute = kind == "reexecuting-loop"
    return TerminalAgent(partial(loop, url=url), sandbox=sandbox, reexecute=reexecute, **options)


async def play(kind, sandbox, url):
    async def save():
        # Save twice. A sandbox that is still being saved during one snapshot is in the next one.
        for _ in range(2):
            while not isinstance(await job.save(), Saved):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        await asyncio.to_thread(Path("saved").touch)

    saves = []
    asyncio.get_running_loop().add_signal_handler(
        signal.SIGUSR1, lambda: saves.append(asyncio.create_task(save()))
    )
    async with Job("job", agent=agent_for(kind, sandbox, url), model=url) as job:
        groups = await job.play(1, harbor.tasks("tasks"))
    return {one.task["name"]: {**one.result, "turns": one.turns} for [one] in groups}


def main():
    Path("results.json").write_text(json.dumps(asyncio.run(play(*sys.argv[1:]))))
