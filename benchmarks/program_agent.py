"""The program that `benchmarks.programs` runs: `program_agent.py TASK`, with a `Task` as JSON.

It does very little, so that the results show quiesce's costs. It needs only the standard library.
"""

from __future__ import annotations

import http.client
import itertools
import json
import os
import random
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import TypedDict

FILE_BYTES, FOLDER_FILES = 20_480, 100
TOOLS = [{"type": "function", "function": {"name": "work"}}]


class Task(TypedDict):
    """What one program does.

    Attributes:
        files: The number of files in the workspace.
        makes: Whether the program creates those files itself, in its first turn.
        changes: How many of the files it changes in each of its other turns.
        tool_s: The mean extra time that a turn's tool takes.
    """

    name: str
    files: int
    makes: bool
    changes: int
    conversations: int
    tool_s: float


def path_of(number: int) -> Path:
    return Path(f"{number // FOLDER_FILES}/{number}")


def write(path: Path) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(os.urandom(FILE_BYTES - 1) + b"\n")


def work(task: Task, turn: int, draw: random.Random) -> None:
    """Run a turn's tool. Files are written through the shell, so that a replay skips the writes."""
    every = range(task["files"])
    if task["changes"]:
        numbers = every if task["makes"] and turn == 1 else draw.sample(every, task["changes"])
        given = " ".join(map(str, numbers))
        subprocess.run(
            ["sh", "-c", '"$0" -IS "$1"', sys.executable, __file__],
            input=given.encode(),
            check=True,
        )
    if task["tool_s"]:
        time.sleep(draw.expovariate(1 / task["tool_s"]))


def converse(task: Task, name: str) -> None:
    """Hold one endless conversation. Each request reports how long the previous one took."""
    _, _, address, path = os.environ["OPENAI_BASE_URL"].split("/", 3)
    messages, draw, took_s = [{"role": "user", "content": name}], random.Random(name), 0.0
    for turn in itertools.count(1):
        body = {"user": name, "turn": turn, "took_s": took_s, "messages": messages, "tools": TOOLS}
        gateway, begun_s = http.client.HTTPConnection(address), time.perf_counter()
        gateway.request("POST", f"/{path}/chat/completions", json.dumps(body).encode())
        message = json.load(gateway.getresponse())["choices"][0]["message"]
        took_s = time.perf_counter() - begun_s
        gateway.close()
        work(task, turn, draw)
        messages += [message, {"role": "tool", "content": "done"}]


def main(task: Task) -> None:
    for number in range(1, task["conversations"]):
        threading.Thread(target=converse, args=(task, f"{task['name']}.{number}")).start()
    converse(task, task["name"])


if __name__ == "__main__":
    if sys.argv[1:]:
        main(json.loads(sys.argv[1]))
    else:
        for number in sys.stdin.read().split():
            write(path_of(int(number)))
