"""A card game of six turns, as a verl tool with state, and its data set and reward."""

from random import Random
from typing import Any

from verl.tools.base_tool import BaseTool
from verl.tools.schemas import ToolResponse

from quiesce.local import checkpointed

TURNS, TARGET = 6, 50


def table_of(*_: Any, agent_data: Any) -> dict[str, Any]:
    """All rollouts of a worker share the tool, so verl keeps their state in `extra_fields`."""
    return agent_data.extra_fields.setdefault("table", {})


@checkpointed("execute", session=table_of, leave_out=["instance_id"])
class Table(BaseTool):
    async def execute(
        self, instance_id: str, parameters: dict[str, Any], *, agent_data: Any
    ) -> tuple[ToolResponse, float, dict[str, Any]]:
        table = table_of(agent_data=agent_data)
        if not table:
            table.update(deck=Random(agent_data.tools_kwargs["play"]["seed"]), sum=0)
        return ToolResponse(text=self.move(table, parameters["card"])), 0.0, {}

    def move(self, table: dict[str, Any], card: int) -> str:
        if card not in range(1, 10):
            return f"There is no card {card!r}. Play one from 1 to 9."
        drawn = table["deck"].randint(1, 9)
        table["sum"] += card + drawn
        return f"The table adds {drawn}. The sum is {table['sum']}."


def compute_score(extra_info: dict[str, Any], **_: Any) -> float:
    return -abs(extra_info.get("table", {}).get("sum", 0) - TARGET) / TARGET


def game(index: int) -> dict[str, Any]:
    """Return one row of the data set."""
    rules = f"Game {index}. Play {TURNS - 1} cards, one at a time, for a sum of {TARGET}."
    return {
        "data_source": "cards",
        "prompt": [{"role": "user", "content": rules}],
        "reward_model": {"ground_truth": TARGET},
        "extra_info": {
            "index": index,
            "cards": TURNS - 1,
            "tools_kwargs": {"play": {"seed": index}},
        },
    }
