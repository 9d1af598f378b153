"""The agent and its environment. The job runs both in worker processes.

The player names six cards, one per turn, and the table returns their sum so far. Higher is better.
"""

from collections import Counter
from typing import Any

import httpx
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route
from tokenizers import Tokenizer

TURNS, CARDS = 6, "123456789"
sums: Counter[str] = Counter()  # by rollout; after a crash, the job rebuilds them from the requests


async def play(tokenizer: Tokenizer, task: dict[str, Any], http: httpx.AsyncClient) -> float:
    """Play a game and return its reward. It sends token ids, so training sees what was sampled."""
    ids = tokenizer.encode(task["prompt"]).ids
    for turn in range(TURNS):
        request = {
            "prompt": ids,
            "max_tokens": 1,
            "allowed_token_ids": [tokenizer.token_to_id(card) for card in CARDS],
            "seed": (task["seed"] * 100 + task["generation"]) * 10 + turn,
            "return_token_ids": True,
            "logprobs": 1,
        }
        reply = await http.post("http://policy/v1/completions", json=request)
        choice = reply.raise_for_status().json()["choices"][0]
        reply = await http.post("http://table/draw", json={"card": int(choice["text"])})
        total = reply.raise_for_status().json()["sum"]
        ids = ids + choice["token_ids"] + tokenizer.encode(f" = {total}, ").ids
    return total / (TURNS * 9)


async def draw(request: Request) -> JSONResponse:
    rollout, card = request.headers["x-quiesce-rollout"], (await request.json())["card"]
    sums[rollout] += card
    return JSONResponse({"sum": sums[rollout]})


table = Starlette(routes=[Route("/draw", draw, methods=["POST"])])
