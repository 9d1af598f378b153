"""One agent in three forms. Each turn it asks the model for a number and adds that to a total.

`bonus` simulates a code change: from the second turn on, the agent adds that much more.
"""

import sys

import httpx

from quiesce import CommandAgent
from quiesce.local import checkpointed, recorded
from tests.jobs.agents import TOOL, client

TURNS = 4


async def _add_up(task, ask, add, bonus):
    messages, total = [{"role": "user", "content": task["name"]}], 0
    for turn in range(TURNS):
        messages.append((await ask(messages))["choices"][0]["message"])
        total = await add(int(messages[-1]["content"]) + bonus * bool(turn))
        messages.append({"role": "user", "content": f"={total}"})
    return {"reward": total}


async def loop(task, *, model, bonus=0):
    async def ask(messages):
        return (await client.post(f"{model}/chat/completions", json={"messages": messages})).json()

    async def add(n):
        return (await client.post(f"{TOOL}/add", json={"n": n})).json()["total"]

    return await _add_up(task, ask, add, bonus)


@checkpointed("add")
class Counter:
    total = 0

    async def add(self, n):
        self.total += n
        return self.total


async def local(task, *, model, bonus=0):
    async def generate(messages):
        async with httpx.AsyncClient(timeout=None, verify=False) as http:
            return (
                await http.post(f"{model}/chat/completions", json={"messages": messages})
            ).json()

    def ask(messages):
        return recorded({"messages": messages}, lambda: generate(messages))

    return await _add_up(task, ask, Counter().add, bonus)


PROGRAM = f"""
import json, os, subprocess, sys, urllib.request

url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
messages = [dict(role="user", content=sys.argv[1])]
for turn in range({TURNS}):
    body = json.dumps(dict(messages=messages)).encode()
    request = urllib.request.Request(url, body, dict([("content-type", "application/json")]))
    messages.append(json.load(urllib.request.urlopen(request))["choices"][0]["message"])
    n = int(messages[-1]["content"]) + int(sys.argv[2]) * bool(turn)
    add = "echo $(($(cat total) + %d)) > new; mv new total; cat total" % n
    total = subprocess.check_output(["sh", "-c", add], text=True).strip()
    messages.append(dict(role="user", content="=" + total))
"""


async def total_of(finished):
    return int((await finished.run("cat total")).output)


def program(image, *, bonus=0):
    image.mkdir(exist_ok=True)
    (image / "total").write_text("0")
    (image / "agent.py").write_text(PROGRAM)
    command = [sys.executable, "-S", "agent.py", "{name}", str(bonus)]
    options = {"reward": total_of, "resume": "replay", "keep_save_points": image.parent / "points"}
    return CommandAgent(command, image=image, options=options)
