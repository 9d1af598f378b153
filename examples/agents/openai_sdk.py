"""Agent loops on the openai SDK: chat completions and Responses, with and without streaming."""

import json

import httpx
from openai import AsyncOpenAI

MODEL = "policy"
client = AsyncOpenAI(base_url="http://policy/v1", api_key="-")
shop = httpx.AsyncClient(base_url="http://shop")

BUY = {
    "name": "buy",
    "description": "Put things into the basket.",
    "parameters": {
        "type": "object",
        "properties": {"item": {"type": "string"}, "count": {"type": "integer"}},
        "required": ["item", "count"],
    },
}


async def buy(arguments: str) -> str:
    return (await shop.post("/buy", json=json.loads(arguments))).text


async def chat(task, http):
    messages = [{"role": "user", "content": task["question"]}]
    tools = [{"type": "function", "function": BUY}]
    while True:
        reply = await client.chat.completions.create(model=MODEL, messages=messages, tools=tools)
        message = reply.choices[0].message
        messages.append(message.model_dump(exclude_none=True))
        if not message.tool_calls:
            return message.content
        for call in message.tool_calls:
            receipt = await buy(call.function.arguments)
            messages.append({"role": "tool", "tool_call_id": call.id, "content": receipt})


async def chat_streamed(task, http):
    messages = [{"role": "user", "content": task["question"]}]
    tools = [{"type": "function", "function": BUY}]
    while True:
        request = client.chat.completions.stream(model=MODEL, messages=messages, tools=tools)
        async with request as stream:
            async for _ in stream:
                pass  # a real agent would display the stream here
            message = (await stream.get_final_completion()).choices[0].message
        messages.append(message.model_dump(exclude_none=True, exclude={"parsed"}))
        if not message.tool_calls:
            return message.content
        for call in message.tool_calls:
            receipt = await buy(call.function.arguments)
            messages.append({"role": "tool", "tool_call_id": call.id, "content": receipt})


async def responses(task, http):
    items = [{"role": "user", "content": task["question"]}]
    tools = [{"type": "function", **BUY}]
    while True:
        reply = await client.responses.create(model=MODEL, input=items, tools=tools)
        items += [item.model_dump(exclude_none=True) for item in reply.output]
        calls = [item for item in reply.output if item.type == "function_call"]
        if not calls:
            return reply.output_text
        for call in calls:
            receipt = await buy(call.arguments)
            items.append(
                {"type": "function_call_output", "call_id": call.call_id, "output": receipt}
            )


async def responses_streamed(task, http):
    items = [{"role": "user", "content": task["question"]}]
    tools = [{"type": "function", **BUY}]
    while True:
        async with client.responses.stream(model=MODEL, input=items, tools=tools) as stream:
            async for _ in stream:
                pass  # a real agent would display the stream here
            reply = await stream.get_final_response()
        items += [item.model_dump(exclude_none=True) for item in reply.output]
        calls = [item for item in reply.output if item.type == "function_call"]
        if not calls:
            return reply.output_text
        for call in calls:
            receipt = await buy(call.arguments)
            items.append(
                {"type": "function_call_output", "call_id": call.call_id, "output": receipt}
            )
