"""A small coding agent that runs the shell commands of the model at OPENAI_BASE_URL.

It stops when the model responds without a command. Each command gets its turn number in AGENT_TURN.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import subprocess
import urllib.request
from typing import Any

SYSTEM = "You are a coding agent. Work in the current folder, with the tool `shell`."
SHELL = {
    "name": "shell",
    "description": "Run a command. Gives its output and its exit code.",
    "parameters": {
        "type": "object",
        "properties": {"command": {"type": "string"}},
        "required": ["command"],
    },
}


def ask(body: dict[str, Any]) -> dict[str, Any]:
    """Send a chat completion request, and return the model's message."""
    request = urllib.request.Request(
        f"{os.environ['OPENAI_BASE_URL']}/chat/completions",
        json.dumps(body).encode(),
        {
            "content-type": "application/json",
            "authorization": f"Bearer {os.environ.get('OPENAI_API_KEY', 'none')}",
        },
    )
    with urllib.request.urlopen(request) as reply:
        message: dict[str, Any] = json.load(reply)["choices"][0]["message"]
    return message


def run(script: str, turn: int) -> str:
    """Run a shell script with AGENT_TURN set, and return its output and exit code as text."""
    done = subprocess.run(
        ["sh", "-c", script], env={**os.environ, "AGENT_TURN": str(turn)}, check=False,
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip
    return f"{done.stdout.decode(errors='replace')}[exit code {done.returncode}]"


def main() -> None:
    """Work on the task by running the model's commands until it requests no more."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("task")
    parser.add_argument("--model", default="policy")
    parser.add_argument("--user", default="agent", help="who asks, for the model server's log")
    parser.add_argument("--shell-prefix", default="", help="a line to run before each command")
    args = parser.parse_args()
    messages = [{"role": "system", "content": SYSTEM}, {"role": "user", "content": args.task}]
    tools = [{"type": "function", "function": SHELL}]
    for turn in itertools.count(1):
        reply = ask({"model": args.model, "user": args.user, "messages": messages, "tools": tools})
        messages.append(reply)
        if not reply.get("tool_calls"):
            print(reply["content"])
            return
        for call in reply["tool_calls"]:
            command = json.loads(call["function"]["arguments"])["command"]
            print(f"$ {command}", flush=True)
            output = run(f"{args.shell_prefix}\n{command}", turn)
            messages.append({"role": "tool", "tool_call_id": call["id"], "content": output})


if __name__ == "__main__":
    main()
