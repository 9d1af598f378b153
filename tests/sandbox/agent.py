"""A program to run in a sandbox: `agent.py STEPS`, where STEPS is a JSON list.

It takes one step before its first model call, and one after each. A step is a shell command, or
Python code prefixed with `py:`, which runs in this process as a harness's built-in tools do.
"""

import json
import os
import subprocess
import sys
import urllib.request

TOOLS = {"os": os, "subprocess": subprocess, "sys": sys}


def ask(messages):
    body = json.dumps({"messages": messages, "tools": [{"name": "bash"}]}).encode()
    url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
    with urllib.request.urlopen(url, body) as reply:
        return json.load(reply)["choices"][0]["message"]


def take(step):
    if step.startswith("py:"):
        exec(step[3:], TOOLS)
        return ""
    done = subprocess.run(["bash", "-c", step], stdout=subprocess.PIPE, text=True, check=False)
    return done.stdout


def main():
    first, *steps = json.loads(sys.argv[1])
    take(first)
    messages = [{"role": "user", "content": "fix it"}]
    while "tool_calls" in (reply := ask(messages)):
        turn = json.loads(reply["tool_calls"][0]["function"]["arguments"])["turn"]
        messages += [reply, {"role": "tool", "content": take(steps[turn - 1])}]


if __name__ == "__main__":
    main()
