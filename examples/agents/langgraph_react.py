"""A LangGraph ReAct agent, built with `langchain.agents`."""

import httpx
from langchain.agents import create_agent
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI

shop = httpx.AsyncClient(base_url="http://shop")


@tool
async def buy(item: str, count: int) -> str:
    """Put things into the basket."""
    return (await shop.post("/buy", json={"item": item, "count": count})).text


model = ChatOpenAI(model="policy", base_url="http://policy/v1", api_key="-")
agent = create_agent(model, [buy], system_prompt="Buy what is asked for.")


async def react(task, http):
    state = await agent.ainvoke({"messages": [("user", task["question"])]})
    return state["messages"][-1].content


async def streamed(task, http):
    inputs = {"messages": [("user", task["question"])]}
    async for state in agent.astream(inputs, stream_mode="values"):
        last = state["messages"][-1].content  # a real agent would display the stream here
    return last
