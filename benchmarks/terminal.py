"""Measures the time that quiesce adds to a terminal task, with a snapshot every second.

The same loop runs on a bare sandbox that is never saved, and in a `Job`. Each is timed from its
first model call to its last. Run it as `python -m benchmarks.terminal IMAGE`.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import httpx

from benchmarks.programs import show
from benchmarks.report import machine
from quiesce import Job, Terminal, TerminalAgent
from quiesce.checks.loop_check.model import ScriptedModel
from quiesce.sandbox import CommandSandbox, Contents, ExecRequest, Launch
from quiesce.sandboxes.terminal.images import SANDBOXES
from quiesce.servers.http.listening import serving

TURNS, MODEL_S = 10, 2.0
CONFIG = {"snapshot_attempt_interval_s": 1}
COMMAND = "for file in a b c; do head -c 20000 /dev/urandom > $file; done"
TLS = httpx.create_ssl_context()  # shared, so that new clients do not load the certificates again


async def loop(url: str, run: Callable[[str], Awaitable[object]], turns: int = TURNS) -> None:
    messages = [{"role": "user", "content": "Edit the files."}]
    async with httpx.AsyncClient(timeout=None, verify=TLS) as http:
        for _ in range(turns + 1):
            await run(COMMAND)
            reply = await http.post(f"{url}/v1/chat/completions", json={"messages": messages})
            messages += [reply.json()["choices"][0]["message"], messages[0]]


async def agent(_task: object, terminal: Terminal, *, url: str, turns: int = TURNS) -> None:
    await loop(url, terminal.exec, turns)


async def play_bare(url: str, sandbox: CommandSandbox) -> None:
    try:
        await sandbox.start(Launch(name="bare", task={}), None, Contents())
        await loop(url, lambda line: sandbox.exec("bare", ExecRequest(["bash", "-c", line])))
    finally:
        await sandbox.stop("bare")


async def play_in_job(url: str, **options: Any) -> None:
    player = TerminalAgent(partial(agent, url=url), **options)
    with tempfile.TemporaryDirectory() as folder:
        async with Job(folder, agent=player, model=url, config=CONFIG) as job:
            await job.play(1, [{}])


async def time_s(play: Callable[[str], Awaitable[None]]) -> float:
    arrivals_s = []

    async def answer(request: dict[str, Any], _: int) -> str:
        if "messages" in request:  # the policy server also asks what the model server supports
            arrivals_s.append(time.monotonic())
            await asyncio.sleep(MODEL_S)
        return COMMAND

    async with serving(ScriptedModel(answer), 0) as url:
        await play(url)
    return arrivals_s[-1] - arrivals_s[-1 - TURNS]


async def main(image: str) -> None:
    rows = []
    for kind, sandbox in SANDBOXES.items():
        bare_s = await time_s(partial(play_bare, sandbox=sandbox(image)))
        job_s = await time_s(partial(play_in_job, image=image, sandbox=kind))
        rows.append((kind, (job_s - bare_s) / TURNS * 1000, f"{job_s / bare_s - 1:.1%}"))
    show(("Sandbox", "Added ms per turn", "Added to the task"), rows)
    print(f"Machine: {machine()}.")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
