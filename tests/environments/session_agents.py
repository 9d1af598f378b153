"""A job with one rollout on each example in examples/sessions."""

import asyncio
import inspect
import json
import os
import sys

import httpx
from e2b_sandbox import HostedSandbox
from jupyter_kernel import Kernel
from swerex_shell import Shell
from workspace import Workspace

import quiesce

TURNS = 3
client = httpx.AsyncClient(timeout=None)
MAKERS = {
    "workspace": Workspace,
    "swerex": lambda: Shell("http://127.0.0.1", int(os.environ["SWEREX_PORT"]), "none"),
    "jupyter": lambda: Kernel(f"127.0.0.1:{os.environ['JUPYTER_PORT']}", "none"),
    "e2b": HostedSandbox,
}


async def call(method, *arguments):
    if inspect.iscoroutinefunction(method):
        return await method(*arguments)
    return await asyncio.to_thread(method, *arguments)


async def agent(task):
    """The second command notes that it has begun, and then waits for the file `go`."""
    kind, folder = task["kind"], task["folder"]
    env, messages = MAKERS[kind](), [{"role": "user", "content": kind}]
    await call(env.open)

    async def run(command):
        cell = f"import subprocess; print(subprocess.getoutput({command!r}))"
        return await call(env.run, cell if kind == "jupyter" else command)

    for turn in range(TURNS):
        reply = await client.post(task["model"], json={"messages": messages})
        messages.append(reply.json()["choices"][0]["message"])
        wait = f"until [ -e {folder}/go ]; do sleep 0.05; done; " * (turn == 1)
        action = f"echo {messages[-1]['content']} >> list; echo {kind} >> {folder}/tally"
        messages.append({"role": "user", "content": await run(f"{action}; {wait}date +%N")})
    held = (await run("cat list")).split()
    return float(held == [message["content"] for message in messages[1::2]])


async def train(model, folder):
    url = f"{model}/v1/chat/completions"
    async with quiesce.Job("job", agent=agent, model=model, on_error="return") as job:
        groups = await job.play(1, [{"kind": k, "model": url, "folder": folder} for k in MAKERS])
    print(json.dumps([[str(one.error or one.reward), one.ran_again] for [one] in groups]))


def main():
    asyncio.run(train(*sys.argv[1:]))
