"""An agent that keeps its state in several ways, some of which a crash changes."""

import itertools
import os
import random
import time
import uuid
from collections import Counter
from contextvars import ContextVar

from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce.gym import step
from tests.jobs.agents import TOOL, client

ITEMS = ContextVar("items")  # It is no input of a step, so quiesce does not see it change.
generator = random.Random(0)
dice = Starlette(routes=[Route("/", lambda _: JSONResponse(random.random()), methods=["POST"])])


def session_server():
    """Return an app that counts the calls of each session. It outlives the job."""
    calls = Counter()
    noise = itertools.count()

    async def count(request):
        name = request.path_params["name"]
        calls[name] += 1
        return JSONResponse(next(noise) if name == "noise" else calls[name])

    return Starlette(routes=[Route("/{name}", count, methods=["POST"])])


async def _post(url):
    return (await client.post(url)).json()


@step
async def _add(item):
    ITEMS.get().add(item)


async def report_lost_state(task, *, model):
    """Its result is always the same, but a replay lacks the items that it counts for the tool."""
    ITEMS.set(items := set())
    for turn in range(2):
        body = {"model": "m", "messages": [{"role": "user", "content": str(turn)}]}
        await client.post(f"{model}/chat/completions", json=body)
        await _add(turn)
    await client.post(TOOL, json=len(items))
    return 1.0


async def play(task, *, model, server):
    style = task["style"]
    generators = {"own generator": generator, "generator in the agent": random.Random(0)}
    goal = generators[style].random() if style in generators else 0
    name = random.randint(0, 10**9) if style == "session named by random" else uuid.uuid4().hex
    ITEMS.set(items := set())
    for turn in range(2):
        prompt = f"{style} {turn}"
        if style.startswith("time in"):
            read = step(time.time, repeatable=True) if style == "time in step" else time.time
            prompt += f" {read()}"
        body = {"model": "m", "messages": [{"role": "user", "content": prompt}]}
        reply = (await client.post(f"{model}/chat/completions", json=body)).json()
        goal += int(reply["choices"][0]["message"]["content"])
        match style:
            case "random":
                goal += random.random() + random.Random().random()
            case "random tool":
                goal += await _post(TOOL)
            case "clock":
                goal += time.time()
            case "uuid":
                goal += uuid.uuid4().int % 10**9
            case "noisy server":
                goal += await _post(f"{server}/noise")
            case "session":
                goal += await step(_post)(f"{server}/{name}")
            case "session named by random" | "session named by uuid":
                goal += await _post(f"{server}/{name}")
            case "step applied twice":
                goal += await step(_post, repeatable=True)(f"{server}/{name}")
            case "step with state":
                await _add(turn)
            case "step with result":
                items |= step(set)([turn])
    return {"reward": goal + len(items), "pid": os.getpid()}
