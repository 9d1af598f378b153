"""A verifiers `ToolEnv` with a rubric. The environment's own rollout serves as the agent loop."""

import httpx
import verifiers as vf
from datasets import Dataset

shop = httpx.AsyncClient(base_url="http://shop")
client = vf.ClientConfig(api_base_url="http://policy/v1")


async def buy(item: str, count: int) -> str:
    """Put things into the basket."""
    return (await shop.post("/buy", json={"item": item, "count": count})).text


def bought_eggs(completion) -> float:
    return float("egg" in completion[-1].content)


env = vf.ToolEnv(
    tools=[buy],
    dataset=Dataset.from_list([{"question": "Buy eggs and tea", "answer": ""}]),
    rubric=vf.Rubric([bought_eggs]),
    max_turns=10,
)


async def rollout(task, http):
    inputs = {"prompt": [{"role": "user", "content": task["question"]}], "example_id": 0}
    state = await env.run_rollout(inputs, client, "policy", {"temperature": 1.0})
    return {"said": state["completion"][-1]["content"], "reward": state["reward"]}
