"""Measures how much one task of each bad kind delays the others: `python -m benchmarks.bad_tasks`.

It plays the same tasks twice with `quiesce run`, without and with the bad ones. The target is that
the others finish within 1.5 times their usual time, plus the time limit.
"""

from __future__ import annotations

import argparse
import asyncio
import ctypes
import json
import resource
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import httpx
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce._servers.http.listening import serving

KINDS = ("raise", "hang", "block", "segfault", "overflow", "oversized")
TURNS = 3
TURN_S = 0.5
TARGET = 1.5
ROUTE = "/v1/chat/completions"
REFUSALS = {
    "overflow": (
        400,
        {
            "type": "invalid_request_error",
            "code": "context_length_exceeded",
            "message": "This model's maximum context length is 8192 tokens.",
        },
    ),
    "oversized": (
        429,
        {
            "type": "tokens",
            "code": "rate_limit_exceeded",
            "message": "Request too large for m on tokens per min (TPM): Limit 30000, Requested "
            "45000. The input or output tokens must be reduced in order to run successfully.",
        },
    ),
}


async def agent(task: dict[str, Any], http: httpx.AsyncClient) -> float:
    """Play the turns, and go wrong in the second if the task is a bad one."""
    for turn in range(TURNS):
        kind = task["kind"] if turn == 1 else "good"
        if kind == "raise":
            raise ValueError("This task always raises.")
        if kind == "hang":
            await asyncio.Event().wait()
        if kind == "block":
            threading.Event().wait()
        if kind == "segfault":
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            ctypes.string_at(0)
        messages = [{"role": "user", "content": f"{kind} {task['number']} {turn}"}]
        response = await http.post(task["url"] + ROUTE, json={"model": "m", "messages": messages})
        response.raise_for_status()
    return 1.0


async def others_time_s(bad: Mapping[int, str], options: argparse.Namespace) -> float:
    """Return the time from the first model call until the last good task has its last reply."""
    replied_s = []

    async def chat(request: Request) -> JSONResponse:
        kind, number, _ = (await request.json())["messages"][0]["content"].split()
        if kind in REFUSALS:
            status, error = REFUSALS[kind]
            return JSONResponse({"error": error}, status)
        await asyncio.sleep(TURN_S)
        if int(number) not in bad:
            replied_s.append(time.monotonic())
        message = {"role": "assistant", "content": "yes"}
        choice = {"index": 0, "message": message, "finish_reason": "stop"}
        return JSONResponse({"object": "chat.completion", "choices": [choice]})

    async with serving(Starlette(routes=[Route(ROUTE, chat, methods=["POST"])]), 0) as url:
        tasks = [
            {"number": number, "kind": bad.get(number, "good"), "url": url}
            for number in range(options.tasks)
        ]
        results = await asyncio.to_thread(_play, tasks, url, options)
    scored = {result["task_index"] for result in results if result["reward"] == 1}
    if wrong := scored ^ (set(range(options.tasks)) - set(bad)):
        raise SystemExit(f"These tasks have a wrong result or none: {sorted(wrong)}.")
    return replied_s[-1] - replied_s[0] + TURN_S


def _play(tasks: list[dict[str, Any]], url: str, options: argparse.Namespace) -> list[Any]:
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "tasks.jsonl")
        file.write_text("".join(json.dumps(task) + "\n" for task in tasks))
        command = [sys.executable, "-m", "quiesce", "run", str(file), f"--out={folder}/out"]
        command += ["--agent=benchmarks.bad_tasks:agent", f"--model={url}"]
        command += [f"--timeout={options.timeout}", f"--concurrency={options.concurrency}"]
        subprocess.run(command, cwd=Path(__file__).parents[1], stdout=sys.stderr, check=False)
        lines = Path(folder, "out", "results.jsonl").read_text().splitlines()
    return [json.loads(line) for line in lines]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=200)
    parser.add_argument("--concurrency", type=int, default=16)
    parser.add_argument("--timeout", type=float, default=10.0)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    options = parser.parse_args()
    gap = options.tasks // (len(options.kinds) + 1)
    if gap < 1:
        parser.error("--tasks must be greater than the number of kinds.")
    bad = {gap * place: kind for place, kind in enumerate(options.kinds, start=1)}
    usual_s = asyncio.run(others_time_s({}, options))
    took_s = asyncio.run(others_time_s(bad, options))
    ratio = (took_s - options.timeout) / usual_s
    print(f"The others took {took_s:.1f} s instead of {usual_s:.1f} s.")
    print(f"That is {ratio:.2f} times as long, plus the time limit. The target is {TARGET}.")
    return int(ratio > TARGET)


if __name__ == "__main__":
    sys.exit(main())
