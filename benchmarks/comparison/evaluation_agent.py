"""The agent that `quiesce run` evaluates. It does what inspect_ai's `react` does in its task."""

from __future__ import annotations

import json
from typing import Any

import openai

from benchmarks.comparison.book import read_page

TOOLS = [{"type": "function", "function": {"name": name}} for name in ("read", "submit")]
client = openai.AsyncOpenAI()


async def run(task: dict[str, Any]) -> float:
    messages = [{"role": "user", "content": task["input"]}]
    while True:
        reply = await client.chat.completions.create(model="m", messages=messages, tools=TOOLS)
        message = reply.choices[0].message
        (call,) = message.tool_calls
        arguments = json.loads(call.function.arguments)
        if call.function.name == "submit":
            return float(arguments["answer"] == task["target"])
        page = read_page(arguments["page"])
        messages.append(message.model_dump(exclude_none=True))
        messages.append({"role": "tool", "tool_call_id": call.id, "content": page})
