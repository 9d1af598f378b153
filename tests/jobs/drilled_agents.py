"""Agents that a crash affects in different ways."""

import asyncio
import os

import httpx

from tests.jobs.agents import blocking_client, client


def _request(text):
    url = os.environ.get("OPENAI_BASE_URL", "http://127.0.0.1:9/v1")
    body = {"model": "policy", "messages": [{"role": "user", "content": text}]}
    return httpx.Request("POST", f"{url}/chat/completions", json=body)


def _text(response):
    return response.json()["choices"][0]["message"]["content"]


def blocking(task):
    return sum(int(_text(blocking_client.send(_request(f"turn {turn}")))) for turn in range(2))


async def shell(task):
    """Send the output of each command to the model, and return the last output as the reward."""
    for command in task["commands"].split(","):
        process = await asyncio.create_subprocess_shell(command, stdout=asyncio.subprocess.PIPE)
        output, _ = await process.communicate()
        await client.send(_request(f"It printed {output.decode()}"))
    return int(output)
