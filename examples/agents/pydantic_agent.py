"""A pydantic-ai agent with a tool, with and without streaming."""

import httpx
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

shop = httpx.AsyncClient(base_url="http://shop")
model = OpenAIChatModel("policy", provider=OpenAIProvider(base_url="http://policy/v1", api_key="-"))
agent = Agent(model, instructions="Buy what is asked for.")


@agent.tool_plain
async def buy(item: str, count: int) -> str:
    """Put things into the basket."""
    return (await shop.post("/buy", json={"item": item, "count": count})).text


async def run(task, http):
    return (await agent.run(task["question"])).output


async def streamed(task, http):
    async with agent.run_stream(task["question"]) as stream:
        return await stream.get_output()
