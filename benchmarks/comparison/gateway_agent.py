"""An agent whose model calls are captured by a gateway or a `Job`, or that reads its own tokens.

Each way returns the token ids that it has for the last call of the first rollout.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import httpx

from benchmarks.child import arguments, take_commands
from benchmarks.comparison.plain_loop import TLS
from benchmarks.workload import CHAT, Script, Shape, Shell, chat_request

Task = dict[str, int]
HOST = "127.0.0.1"
# The job stays open until this process is killed, so that its servers can still be measured.
OPEN = AsyncExitStack()


async def converse(task: Task, url: str, *, with_ids: bool = False) -> dict[str, Any]:
    """Continue a conversation from its turn `first_turn`, and return the last reply."""
    script = Script(Shape(), task["number"])
    shell = Shell(script.shape.observed_tokens)
    messages = [script.prompt()]
    for turn in range(task["first_turn"]):
        messages += [script.reply(turn), shell.run(str(turn))]
    async with httpx.AsyncClient(verify=TLS, timeout=None) as http:
        for _ in range(task["calls"]):
            request = chat_request(script.number, messages, with_ids=with_ids)
            reply = (await http.post(url + CHAT, json=request)).raise_for_status().json()
            message = reply["choices"][0]["message"]
            messages += [message, shell.run(message["content"])]
    return reply


def _ids_of(reply: dict[str, Any]) -> list[int]:
    return reply["prompt_token_ids"] + reply["choices"][0]["token_ids"]


async def directly(_: Path, model: str, tasks: list[Task]) -> list[int]:
    replies = await asyncio.gather(*(converse(task, model, with_ids=True) for task in tasks))
    return _ids_of(replies[0])


async def _job_agent(model: str, task: Task) -> float:
    await converse(task, model)
    return 1.0


async def with_job(folder: Path, model: str, tasks: list[Task]) -> list[int]:
    from quiesce import Job

    logging.getLogger("quiesce").setLevel(logging.ERROR)
    job = Job(folder / "job", agent=partial(_job_agent, model), model=model)
    await OPEN.enter_async_context(job)
    groups = await job.play(1, tasks)
    (sequence,) = groups[0][0].trajectories
    return sequence.prompt_ids + sequence.completion_ids


async def with_agent_lightning(folder: Path, model: str, tasks: list[Task]) -> list[int]:
    line = f"agentlightning.server host={HOST} port={{port}} default_proxy.model_name=scripted"
    gateway = await _started(line, folder, "/healthz")
    await gateway.post("/api/models", json=[{"model": "scripted", "endpoint": f"{model}/v1"}])
    rollouts = [{"rollout_id": str(task["number"]), "input": task} for task in tasks]
    await gateway.post("/api/rollouts", json=rollouts)
    url = f"{gateway.base_url}/proxy/rollout/{{number}}/attempt/0/mode/train/openai"
    await asyncio.gather(*(converse(task, url.format_map(task)) for task in tasks))
    events = (await gateway.get("/api/rollouts/0/events")).json()
    return _ids_of(events[-1]["data"]["response"])


async def with_rllm(folder: Path, model: str, tasks: list[Task]) -> list[int]:
    line = (
        f"rllm_model_gateway --host {HOST} --port {{port}} --worker {model}/v1 --db-path traces.db"
    )
    gateway = await _started(line, folder, "/health")
    url = f"{gateway.base_url}/sessions/{{number}}"
    await asyncio.gather(*(converse(task, url.format_map(task)) for task in tasks))
    traces = []
    while len(traces) < tasks[0]["calls"]:  # It stores a trace after it has replied.
        await asyncio.sleep(0.1)
        traces = (await gateway.get("/sessions/0/traces")).json()
    return traces[-1]["prompt_token_ids"] + traces[-1]["completion_token_ids"]


async def _started(line: str, folder: Path, health_route: str) -> httpx.AsyncClient:
    """Start a module on a free port, and return a client for it once it answers."""
    with socket.create_server((HOST, 0)) as listener:
        port = listener.getsockname()[1]
    log = folder / "gateway.log"
    with log.open("w") as out:
        command = [sys.executable, "-m", *line.format(port=port).split()]
        process = subprocess.Popen(command, cwd=folder, stdout=out, stderr=out)  # noqa: ASYNC220
    gateway = httpx.AsyncClient(base_url=f"http://{HOST}:{port}", verify=TLS, timeout=None)
    while process.poll() is None:
        with suppress(httpx.ConnectError):
            await gateway.get(health_route)
            return gateway
        await asyncio.sleep(0.1)
    raise RuntimeError(f"The gateway has exited:\n{log.read_text()}")


WAYS: dict[str, Callable[[Path, str, list[Task]], Awaitable[list[int]]]] = {
    "No gateway": directly,
    "`Job`": with_job,
    "Agent Lightning": with_agent_lightning,
    "rllm's gateway": with_rllm,
}


def main(folder: Path, model: str, way: str) -> None:
    class Commands:
        play = partial(WAYS[way], folder, model)

    asyncio.run(take_commands(Commands))


if __name__ == "__main__":
    main(**arguments())
