"""Agents whose sessions are files, and whose opening or `attach` meets a crash or hangs."""

import asyncio
import contextlib
import json
import os
import socket
import sys
import time
from pathlib import Path

import httpx

import quiesce
from quiesce.replay import environments

IS_FIRST_START = "FIRST_START" in os.environ


@quiesce.checkpointed("open", "act", mode="attach", close="close")
class Session:
    def __init__(self, kind):
        self.kind = kind

    def open(self):
        key = quiesce.call_id()
        self.path = f"sessions/{self.kind}.{key}"
        if not Path("keys", key).exists():
            Path("keys", key).touch()
            Path(self.path).touch()
        if IS_FIRST_START and "opening" in self.kind:
            time.sleep(600)

    def attach(self):
        if "hangs" in self.kind:
            silent, peer = socket.socketpair()
            with silent, peer:
                while True:
                    with contextlib.suppress(OSError):
                        silent.recv(1)
        Path(self.path).stat()

    def act(self):
        return Path(self.path).exists()

    def close(self):
        Path(self.path).unlink()


async def agent(task):
    async def call(method):
        return method() if "on loop" in task["kind"] else await asyncio.to_thread(method)

    if "hangs" in task["kind"]:
        environments.HOOK_TIMEOUT_S = 1.0
    session = Session(task["kind"])
    await call(session.open)
    async with httpx.AsyncClient(timeout=None) as client:
        body = {"messages": [{"role": "user", "content": task["kind"]}]}
        await client.post(f"{task['model']}/v1/chat/completions", json=body)
    return float(await call(session.act))


def main():
    model, *kinds = sys.argv[1:]
    with quiesce.BlockingJob("job", agent=agent, model=model) as job:
        groups = job.play(1, [{"kind": kind, "model": model} for kind in kinds])
    print(json.dumps([[one.reward, one.ran_again] for [one] in groups]))
