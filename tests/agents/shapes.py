"""Agent loops that go beyond sequential tool calls, each written in its framework's usual way."""

from __future__ import annotations

import asyncio
import operator
from collections.abc import Callable
from typing import Annotated, Any, TypedDict

import agents
import httpx
import langgraph_react
import openai_agents
import pydantic_agent
import pytest
from agents import Runner, function_tool
from langchain.agents import create_agent
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import END, START, StateGraph
from openai import APITimeoutError, AsyncOpenAI, OpenAI
from openai_sdk import client
from pydantic import BaseModel
from pydantic_ai import Agent, ModelRetry

from quiesce.testing import ToolCall

BOUGHT = [
    ToolCall("buy", item="egg", count=2),
    [ToolCall("buy", item="egg", count=1), ToolCall("buy", item="tea", count=1)],
    "3 eggs, 1 tea",
]


def hears(model: Any, **options: Any) -> Callable[[Any], Any]:
    """Attach the model's replies and extra `check_loop` options to the decorated loop."""

    def named(loop: Any) -> Any:
        loop.model, loop.options = model, options
        return loop

    return named


shop = httpx.Client(base_url="http://shop")


def buy(item: str, count: int) -> str:
    """Put things into the basket, from a thread."""
    return shop.post("/buy", json={"item": item, "count": count}).text


async def echo(request: dict[str, Any], number: int) -> str | httpx.Response:
    text = str(request["messages"][-1]["content"])
    if "slow" in text:
        await asyncio.sleep(0.3)
    return f"{text}!"


async def ask(text: str, by: AsyncOpenAI = client) -> str | None:
    said = [{"role": "user", "content": text}]
    reply = await by.chat.completions.create(model="policy", messages=said)  # type: ignore[arg-type]
    return reply.choices[0].message.content


# -- the openai SDK --------------------------------------------------------------------------------


def busy(request: dict[str, Any], number: int) -> str | httpx.Response:
    later = {"retry-after": "0.05"}
    return httpx.Response(503 if number == 1 else 429, headers=later) if number < 3 else "fine"


@hears(busy)
async def retries(task, http):
    return [await ask("a"), await ask("b")]


@hears(echo, depends_on_time=True)
async def time_out(task, http):
    hasty = AsyncOpenAI(base_url="http://policy/v1", api_key="-", timeout=0.1, max_retries=1)
    with pytest.raises(APITimeoutError):
        await ask("slow", hasty)
    # A request that is never answered would end the rollout in an outage (W50).
    return [await ask("slow"), await ask("last")]


@hears(echo)
async def questions_at_once(task, http):
    said = await asyncio.gather(*[ask(text) for text in "abba"])
    return [said, await ask(f"{said}")]


@hears(echo)
async def blocking_client_in_a_thread(task, http):
    def work():
        own = OpenAI(base_url="http://policy/v1", api_key="-")
        said = [{"role": "user", "content": "a"}]
        for _ in range(3):
            reply = own.chat.completions.create(model="policy", messages=said)
            said.append({"role": "user", "content": reply.choices[0].message.content})
        return said

    return await asyncio.to_thread(work)


# -- openai-agents ---------------------------------------------------------------------------------


def shopper(name: str = "shopper", **options: Any) -> agents.Agent:
    model = agents.OpenAIResponsesModel("policy", client)
    return agents.Agent(name, model=model, **{"tools": [openai_agents.buy], **options})


@hears([ToolCall("transfer_to_shopper"), ToolCall("buy", item="egg", count=1), "done"])
async def handoff(task, http):
    run = await Runner.run(shopper("front", tools=[], handoffs=[shopper()]), "eggs")
    return [run.final_output, run.last_agent.name]


@hears(
    [
        [ToolCall("ask_a", input="egg"), ToolCall("ask_b", input="tea")],
        *[ToolCall("buy", item=item, count=1) for item in ("egg", "tea")],
        *["an egg", "tea", "all"],
    ],
    depends_on_time=True,  # One helper's tool call races with the other's model call.
)
async def agents_as_tools(task, http):
    helpers = [shopper(name).as_tool(f"ask_{name}", "Buys something.") for name in "ab"]
    return (await Runner.run(shopper("boss", tools=helpers), "eggs and tea")).final_output


@hears(BOUGHT)
async def blocking_tools_and_tracing(task, http):
    agents.set_tracing_disabled(False)
    try:
        run = await Runner.run(shopper(tools=[function_tool(buy)]), "eggs and tea")
    finally:
        agents.set_tracing_disabled(True)
    return run.final_output


@hears([ToolCall("buy", item="egg", count=1), "one", "two"])
async def session_in_sqlite(task, http):
    session = agents.SQLiteSession("in memory")
    runs = [await Runner.run(shopper(), text, session=session) for text in ("egg", "how many?")]
    return [run.final_output for run in runs]


@hears(BOUGHT)
async def blocking_runner_in_a_thread(task, http):
    run = await asyncio.to_thread(Runner.run_sync, shopper(tools=[function_tool(buy)]), "eggs")
    return run.final_output


# -- langgraph -------------------------------------------------------------------------------------


class Said(TypedDict):
    said: Annotated[list, operator.add]


def graph(node: Callable[[str], Any]) -> Any:
    """Build a graph of three parallel nodes followed by a final node."""
    made = StateGraph(Said)
    for name in "abc":
        made.add_node(name, node(name)).add_edge(START, name).add_edge(name, "last")
    return made.add_node("last", node("last")).add_edge("last", END).compile()


@hears(echo)
async def nodes_at_once(task, http):
    def node(name):
        async def asks(state):
            reply = await langgraph_react.model.ainvoke(f"{name} {state['said']}")
            return {"said": [reply.content]}

        return asks

    return await graph(node).ainvoke({"said": []})


@hears(echo)
async def blocking_graph_in_a_thread(task, http):
    def node(name):
        def asks(state):
            reply = langgraph_react.model.invoke(f"{name} {state['said']}")
            return {"said": [reply.content]}

        return asks

    return await asyncio.to_thread(graph(node).invoke, {"said": []})


@hears([*BOUGHT, "again"])
async def blocking_tools_and_a_saver(task, http):
    agent = create_agent(langgraph_react.model, [tool(buy)], checkpointer=InMemorySaver())
    thread, said = {"configurable": {"thread_id": "1"}}, []
    for text in ("eggs and tea", "what is there?"):
        state = await agent.ainvoke({"messages": [("user", text)]}, thread)
        said.append(state["messages"][-1].content)
    return said


# -- pydantic-ai -----------------------------------------------------------------------------------


class Basket(BaseModel):
    eggs: int


@hears([ToolCall("buy", item="egg", count=3), ToolCall("final_result", eggs=3)])
async def blocking_tool_and_structured_output(task, http):
    agent = Agent(pydantic_agent.model, tools=[buy], output_type=Basket)
    return (await agent.run("eggs")).output.eggs


@hears([ToolCall("buy", count=0), ToolCall("buy", count=1), "ok"])
async def tool_that_asks_again(task, http):
    agent = Agent(pydantic_agent.model)

    @agent.tool_plain(name="buy")
    async def checked(count: int) -> str:
        if not count:
            raise ModelRetry("How many?")
        return "later"

    return (await agent.run("eggs")).output


@hears(BOUGHT)
async def blocking_run_in_a_thread(task, http):
    agent = Agent(pydantic_agent.model, tools=[buy])
    return await asyncio.to_thread(lambda: agent.run_sync("eggs and tea").output)
