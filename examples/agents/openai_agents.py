"""An openai-agents agent with a tool, on the Responses API or the chat completions API."""

import httpx
from agents import (
    Agent,
    OpenAIChatCompletionsModel,
    OpenAIResponsesModel,
    Runner,
    function_tool,
    set_tracing_disabled,
)
from openai import AsyncOpenAI

set_tracing_disabled(True)  # tracing would send every run to OpenAI
client = AsyncOpenAI(base_url="http://policy/v1", api_key="-")
shop = httpx.AsyncClient(base_url="http://shop")


@function_tool
async def buy(item: str, count: int) -> str:
    """Put things into the basket."""
    return (await shop.post("/buy", json={"item": item, "count": count})).text


def shopper(model) -> Agent:
    return Agent("shopper", instructions="Buy what is asked for.", tools=[buy], model=model)


async def responses(task, http):
    agent = shopper(OpenAIResponsesModel("policy", client))
    return (await Runner.run(agent, task["question"])).final_output


async def chat(task, http):
    agent = shopper(OpenAIChatCompletionsModel("policy", client))
    return (await Runner.run(agent, task["question"])).final_output


async def streamed(task, http):
    run = Runner.run_streamed(shopper(OpenAIResponsesModel("policy", client)), task["question"])
    async for _ in run.stream_events():
        pass  # a real agent would display the stream here
    return run.final_output
