"""An agent whose tasks each need another part of the journal. Results are as in agents.py."""

import asyncio
import os
import random
import subprocess
from functools import partial

import agents
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from quiesce.gym import step

KEY = "sk-released-0123456789abcdefABCDEF"
one_at_a_time = asyncio.Lock()


async def quote_query(request):
    return PlainTextResponse(f"http://links/next?{request.url.query}")


links = Starlette(routes=[Route("/first", quote_query)])


@step
def draw_once(turn):
    return f"{turn}-{os.urandom(4).hex()}"


async def observe(task, turn, asides):
    """Return a text for the next prompt, which a restored rollout must therefore reproduce."""
    match task["name"]:
        case "handover":
            return await asyncio.to_thread(random.random) if turn % 2 else random.random()
        case "process":
            subprocess.run(["true"], check=True)  # noqa: ASYNC221
            return draw_once(turn)
        case "changed":
            return "draft" if agents.IS_DRAFT else "final"
        case "other_model" | "other_host":
            asides.append([f"judge {task['name']}/{task['generation']} {turn}"])
            server = "MODEL" if task["name"] == "other_model" else "OTHER_HOST"
            return await agents.chat(asides[-1], model="judge", server=server)
        case "url_key":
            link = await agents.client.get("http://links/first", params={"api_key": KEY})
            return KEY in link.text
        case "lock":
            async with one_at_a_time:
                await asyncio.sleep(0.2)
    return ""


async def play(task):
    numbers = []
    asides = []
    if "seed" in task:
        random.seed(task["seed"])

    async def add(number):
        numbers.append(number)
        return f"{sum(numbers)} {await observe(task, len(numbers), asides)}"

    result = await agents.converse(task, add, partial(agents.chat, image=task.get("image")))
    return result | {"asides": asides}
