"""The demo's agent, an ordinary loop that knows nothing about snapshots.

It requests a move from the model, makes it, and repeats until the environment reports that it is
done. It is deterministic given the responses, which is all that a replay needs.
"""

from __future__ import annotations

import json
from typing import Any

import httpx

MOVES = ("left", "down", "right", "up")
CHOICE = "left, down, right or up"
FALLBACK = "down"  # replaces an illegal move, so a weak model costs a turn and not the rollout
REMEMBERED = 3  # recent moves in the prompt, which must be short for a small model to be fast
SYSTEM = (
    "You walk over a frozen lake from S to G. A is you, F is ice, H is a hole. "
    "Ice is slippery. Answer with one move as JSON."
)
SCHEMA = {
    "type": "object",
    "properties": {"action": {"enum": list(MOVES)}},
    "required": ["action"],
    "additionalProperties": False,
}


async def play(task: dict[str, Any], http: httpx.AsyncClient) -> dict[str, Any]:
    """Play one rollout. Raises httpx.HTTPStatusError if the model or the tool returns an error.

    `task` holds the lake's `seed`, optionally its `turns`, and the rollout's `generation`, which is
    its index in its group.
    """
    lake: dict[str, Any] = {key: task[key] for key in ("seed", "turns") if key in task}
    seen = await _post(http, "http://tools/seed", lake)
    history: list[list[Any]] = []  # [action, reward] of each turn
    while not seen["done"]:
        moves = [action for action, _ in history]
        action = await _ask(http, seen["board"], moves, task.get("generation", 0))
        seen = await _post(http, "http://tools/step", {"action": action})
        history.append([action, seen["reward"]])
    end = await _post(http, "http://tools/verify", {})
    return {
        "reward": end["reward"],
        "turns": len(history),
        "token": end["token"],
        "history": history,
    }


async def _ask(http: httpx.AsyncClient, board: str, moves: list[str], sample: int) -> str:
    """Request the next move from the model. `sample` varies the seed between siblings."""
    moved = ", ".join(moves[-REMEMBERED:]) or "not yet"
    body = {
        "messages": [
            {"role": "system", "content": SYSTEM},
            {"role": "user", "content": f"You moved {moved}.\n{board}\nChoose {CHOICE}."},
        ],
        "response_format": {
            "type": "json_schema",
            "json_schema": {"name": "move", "schema": SCHEMA, "strict": True},
        },
        "max_tokens": 32,
        "temperature": 1.5,  # At 1, a small model repeats its last move forever.
        "seed": 1000 * sample + len(moves),
        "logprobs": True,
    }
    answer = await _post(http, "http://policy/v1/chat/completions", body)
    return _move(answer["choices"][0]["message"]["content"])


def _move(content: str) -> str:
    """Parse the move in the model's reply, or return FALLBACK if it has no valid one."""
    try:
        action = json.loads(content)["action"]
    except (ValueError, TypeError, KeyError):
        return FALLBACK
    return action if action in MOVES else FALLBACK


async def _post(http: httpx.AsyncClient, url: str, body: dict[str, Any]) -> dict[str, Any]:
    """POST JSON and return the JSON response. Raises for an error status."""
    reply = await http.post(url, json=body)
    reply.raise_for_status()
    answer: dict[str, Any] = reply.json()
    return answer
