"""LangGraph's SQLite checkpointer: a thread for each rollout, with nodes for model and tool.

The variant "tuned" stores only what each node adds, and waits for each write.
"""

from __future__ import annotations

import asyncio
from typing import Annotated, Any, TypedDict

from langgraph.channels import DeltaChannel
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import END, START, StateGraph

from benchmarks.peers.loop import Entry, checksum_of_history, contend, generate, script_of, setup
from benchmarks.workload import Shell

IS_TUNED = setup().variant == "tuned"


def appended(history: list[Entry], update: dict[str, Entry]) -> list[Entry]:
    """Updates are wrapped, because a `DeltaChannel` turns a dict with a role into an object."""
    return [*history, update["entry"]]


def all_appended(history: list[Entry], updates: list[dict[str, Entry]]) -> list[Entry]:
    return history + [update["entry"] for update in updates]


class State(TypedDict):
    number: int
    history: Annotated[list, DeltaChannel(all_appended) if IS_TUNED else appended]
    files: dict[str, str]


async def model(state: State) -> dict[str, Any]:
    return {"history": {"entry": await generate(state["number"], state["history"])}}


async def tool(state: State) -> dict[str, Any]:
    shell = Shell(setup().shape.observed_tokens, state["files"])
    return {"history": {"entry": shell.run(state["history"][-1]["content"])}, "files": shell.files}


async def after_tool(state: State) -> str:
    return "model" if len(state["history"]) < 2 * setup().shape.turns else END


async def rollout(graph: Any, number: int) -> str:
    script = script_of(number)
    config = {"configurable": {"thread_id": str(number)}, "recursion_limit": 3 * script.turns}
    first = {"number": number, "history": {"entry": script.prompt()}, "files": {}}
    has_begun = bool((await graph.aget_state(config)).values)
    durability = "sync" if IS_TUNED else None
    state = await graph.ainvoke(None if has_begun else first, config, durability=durability)
    return checksum_of_history(state["history"])


async def play_all() -> list[str]:
    builder = StateGraph(State).add_sequence([model, tool])
    builder.add_edge(START, "model").add_conditional_edges("tool", after_tool)
    async with AsyncSqliteSaver.from_conn_string(f"{setup().folder}/langgraph.sqlite") as saver:
        graph = builder.compile(checkpointer=saver)
        return await asyncio.gather(*(rollout(graph, n) for n in range(setup().shape.rollouts)))


if __name__ == "__main__":
    contend(play_all)
