"""Agents that add up the first digits of the model's replies, each with its total elsewhere."""

import asyncio
import json
import os
import random
import secrets
import uuid
from collections import Counter

import httpx
import numpy as np
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

# A job that is recorded in two starts has a bug in the first.
IS_DRAFT = "DRAFT" in os.environ

client = httpx.AsyncClient(timeout=None)
totals = Counter()


async def add_to_session(request):
    session = request.headers["x-quiesce-rollout"]
    totals[session] += await request.json()
    return JSONResponse(totals[session])


counter = Starlette(routes=[Route("/add", add_to_session, methods=["POST"])])


async def chat(texts, *, model="policy", server="MODEL", image=None):
    roles = ("user", "assistant")
    messages = [{"role": roles[n % 2], "content": text} for n, text in enumerate(texts)]
    if image:
        messages[0]["content"] = [{"type": "text", "text": texts[0]}, image]
    url = f"{os.environ[server]}/chat/completions"
    reply = await client.post(url, json={"model": model, "messages": messages})
    return reply.json()["choices"][0]["message"]["content"]


async def converse(task, add, chat=chat):
    texts = [f"{task['name']}/{task['generation']}"]
    for _ in range(task["turns"][task["generation"]]):
        texts.append(await chat(texts))
        texts.append(await add(int(texts[-1][0])))
    return {"reward": int(texts[-1].split()[0]), "texts": texts}


async def with_tool(task):
    async def add(number):
        return (await client.post("http://counter/add", json=number)).text

    return await converse(task, add)


async def with_fixed_grader(task):
    result = await with_tool(task)
    return result | {"reward": -1} if IS_DRAFT and task.get("misgraded") else result


async def with_files(task, terminal):
    async def add(number):
        line = f"echo +{number} >> numbers; ln -sf numbers link; echo $(($(cat link)))"
        return (await terminal.exec(line)).output.strip()

    return await converse(task, add)


async def with_shell(task, terminal):
    async def add(number):
        return (await terminal.shell(f"echo $((total += {number}))")).output.strip()

    return await converse(task, add)


async def with_shell_state(task, terminal):
    """Show a random variable, which the shell would not have if its commands had run again."""
    await terminal.shell(
        "mkdir below; cd below; read id < /proc/sys/kernel/random/uuid; numbers=(); "
        'add() { numbers+=("+$1"); echo $((${numbers[*]})) $id ${PWD##*/}; }'
    )

    async def add(number):
        return (await terminal.shell(f"add {number}")).output.strip()

    return await converse(task, add)


async def printed_result(finished):
    return json.loads(finished.output)


def draw_from_every_source():
    return [
        random.random(),
        uuid.uuid4(),
        np.random.randint(10**9),
        secrets.token_hex(4),
        random.Random().random(),
        np.random.default_rng().bit_generator.random_raw(),
    ]


async def with_randomness(task):
    """Put random values into each request, so that a replay must draw the same ones."""
    numbers = []
    if "seed" in task:
        random.seed(task["seed"])
        np.random.seed(task["seed"])

    async def add(number):
        numbers.append(number)
        if task["sources"] == "random":
            draws = [random.random()]
        else:
            draws = draw_from_every_source() + await asyncio.to_thread(draw_from_every_source)
        return " ".join(map(str, [sum(numbers), *draws]))

    return await converse(task, add)
