"""An agent that plays the card game of game.py, and the table that it calls as a tool."""

from random import Random
from typing import Annotated, Any

import httpx
from fastapi import Body, FastAPI, Header

from quiesce.verl import MODEL_URL

table = FastAPI()
sums: dict[str, int] = {}


@table.post("/play")
async def play_card(
    card: Annotated[int, Body()],
    seed: Annotated[int, Body()],
    x_quiesce_rollout: Annotated[str, Header()],
) -> int:
    before = sums.get(x_quiesce_rollout, 0)
    sums[x_quiesce_rollout] = before + card + Random(f"{seed} {before}").randint(1, 9)
    return sums[x_quiesce_rollout]


async def play(task: dict[str, Any], http: httpx.AsyncClient) -> dict[str, float]:
    """Play one row of verl's data set. A reply that does not end with a card fails the rollout."""
    messages = list(task["raw_prompt"])
    for _ in range(task["extra_info"]["cards"]):
        reply = await http.post(f"{MODEL_URL}/chat/completions", json={"messages": messages})
        text = reply.json()["choices"][0]["message"]["content"]
        move = {"card": int(text.strip()[-1]), "seed": task["index"]}
        total = (await http.post("http://table/play", json=move)).json()
        messages.append({"role": "assistant", "content": text})
        messages.append({"role": "user", "content": f"The sum is {total}."})
    target = task["reward_model"]["ground_truth"]
    return {"reward": -abs(total - target) / target, "sum": total}
