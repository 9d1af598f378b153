"""The tasks of tasks.toml as Harbor folders, and a model that solves them.

`python -m tests.terminal.tasks DIR` writes the folders.
"""

from __future__ import annotations

import asyncio
import json
import math
import re
import secrets
import sys
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path

from starlette.requests import Request
from starlette.responses import Response

from quiesce.models.apis.requests import texts_in
from quiesce.models.apis.scripted import response_to
from quiesce.rollouts import ToolCall
from tests.terminal.containers import IMAGE

TASKS = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
SLOW_COMMAND, SLOW_S = 4, 3  # This command pauses halfway, so that a kill can interrupt it.
CONFIG = f"""[agent]
timeout_sec = 3600
[environment]
docker_image = "{IMAGE}"
network_mode = "no-network"
"""
# Each command of the model appends a random id to /var/log/ran, and its last command lists the ids
# in its conversation. They differ if a command was lost, ran twice, or is from another history.
VERIFIER = """#!/bin/bash
(set -ex; cd /app; {test}; diff /var/log/ran /var/log/sent)
echo $(($? == 0)) > /logs/verifier/reward.txt
"""


def write_task(folder: Path, files: Mapping[str, str], environment: str = "") -> None:
    """Write a task without a network. `environment` continues that table of its task.toml."""
    defaults = {
        "task.toml": f'[environment]\nnetwork_mode = "no-network"\n{environment}\n',
        "instruction.md": "Solve it.",
        "environment/Dockerfile": f"FROM {IMAGE}\n",
        "tests/test.sh": "#!/bin/bash\n",
    }
    for path, text in (defaults | dict(files)).items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text)


def write_tasks(folder: Path, names: Iterable[str] = TASKS) -> None:
    for name in names:
        task = TASKS[name]
        environment = {"README": task["instruction"], **task.get("files", {})}
        files = {f"environment/{path}": text for path, text in environment.items()} | {
            "task.toml": CONFIG,
            "instruction.md": task["instruction"],
            "tests/test.sh": VERIFIER.format(test=task["test"]),
        }
        for path, text in files.items():
            (folder / name / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / name / path).write_text(text)


def next_command(name: str, ids: list[str], seen: str) -> str:
    """Return the next command, or "" at the end. `ids` and `seen` are earlier ids and output."""
    steps = [*TASKS[name]["steps"], f"printf '%s\\n' {' '.join(ids)} @id@ > /var/log/sent"]
    if len(ids) == len(steps):
        return ""
    values = dict(re.findall(r"\b([a-z]+)=([\w/.]+)", seen.replace("\\n", "\n")))
    values["id"] = secrets.token_hex(4)
    pause = f"sleep {SLOW_S}; " * (len(ids) + 1 == SLOW_COMMAND)
    line = f"echo @id@ >> /var/log/ran; {pause}({steps[len(ids)]}); echo ended-$(({len(ids) + 1}))"
    return re.sub(r"@(\w+)@", lambda found: values.get(found[1], "unknown"), line)


class SolvingModel:
    """An ASGI app that answers Terminus-2, mini-swe-agent and plain chats.

    Attributes:
        limit: A request is held back once its conversation has this many commands.
        waiting: For each task whose request is held back, the number of commands so far.
        earliest: For each task, the lowest number of commands seen in any of its requests.
    """

    def __init__(self) -> None:
        self.limit, self.waiting, self.earliest = math.inf, dict[str, int](), dict[str, int]()

    async def __call__(self, scope, receive, send) -> None:
        request = Request(scope, receive)
        body = await request.json()
        messages = body["messages"]
        sent = str([message for message in messages if message["role"] == "assistant"])
        seen = "\n".join(texts_in([m for m in messages if m["role"] != "assistant"]))
        name = next(name for name, task in TASKS.items() if task["instruction"] in seen)
        ids = re.findall(r"echo (\w+) >> /var/log/ran", sent)
        self.earliest[name] = min(self.earliest.get(name, len(ids)), len(ids))
        is_terminus = "task_complete" in seen
        is_busy = is_terminus and bool(ids) and f"ended-{len(ids)}" not in seen
        while not is_busy and len(ids) >= self.limit and not await request.is_disconnected():
            self.waiting[name] = len(ids)
            await asyncio.sleep(0.1)
        self.waiting.pop(name, None)
        line = "" if is_busy else next_command(name, ids, seen)
        if is_terminus:
            keys = [{"keystrokes": line and f"{line}\n", "duration": 3 if is_busy else 1}]
            fields = {"commands": keys, "task_complete": not (line or is_busy)}
            action = json.dumps({"analysis": "", "plan": "", **fields})
        elif body.get("tools"):
            action = ToolCall("bash", command=line or "echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT")
        else:
            action = line or "done"
        reply = response_to(scope["path"], body, action, len(messages))
        await Response(reply.content, media_type="application/json")(scope, receive, send)


if __name__ == "__main__":
    write_tasks(Path(sys.argv[1]))
