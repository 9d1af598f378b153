"""FrozenLake as a tool server, which is stateful and random, and an agent that plays it.

A rollout plays episodes on Gymnasium's slippery 8x8 lake until its turns are used up.
"""

from __future__ import annotations

import json
from typing import Any

import gymnasium
import httpx
from attrs import define
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

MOVES = ("left", "down", "right", "up")  # Gymnasium's actions 0 to 3
SIDE = 8
ROLLOUT_HEADER = "x-quiesce-rollout"
SEEDS_PER_SAMPLE = 1000  # A model call's seed is this times its sample, plus the earlier turns.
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


@define
class Game:
    """One rollout's game.

    Attributes:
        env: Gymnasium's lake, which holds the position and the random generator.
        returns: The best progress in each finished episode, from 0 at the start to 1 at the goal.
        best: The best progress in the current episode.
    """

    env: Any
    turns: int
    turn: int = 0
    returns: tuple[float, ...] = ()
    best: float = 0.0

    def step(self, move: str) -> dict[str, Any]:
        """Make one move, and start the next episode if this one ends."""
        position, reward, ended, _, _ = self.env.step(MOVES.index(move))
        self.turn += 1
        progress = sum(divmod(int(position), SIDE)) / (2 * (SIDE - 1))
        self.best = max(self.best, round(progress, 6))
        if ended:
            self.returns = (*self.returns, self.best)
            self.best = 0.0
            self.env.reset()
        return self.observation(reward=float(reward), episode_over=bool(ended))

    def observation(self, *, reward: float = 0.0, episode_over: bool = False) -> dict[str, Any]:
        cells = [bytes(cell).decode() for cell in self.env.desc.flat]
        cells[int(self.env.s)] = "A"
        rows = ("".join(cells[start : start + SIDE]) for start in range(0, len(cells), SIDE))
        return {
            "board": "\n".join(rows),
            "reward": reward,
            "episode": len(self.returns) + 1,
            "episode_over": episode_over,
            "turn": self.turn,
            "done": self.turn >= self.turns,
        }


class Lake:
    """The tool server, whose `app` serves POST /seed, /step and /verify, and its session codec."""

    def __init__(self) -> None:
        self.games: dict[str, Game] = {}
        self.app = Starlette(routes=[Route("/{operation}", self._serve, methods=["POST"])])

    async def _serve(self, request: Request) -> JSONResponse:
        operation = request.path_params["operation"]
        return JSONResponse(self.apply(operation, await request.json(), request.headers))

    def apply(self, operation: str, body: dict[str, Any], headers: Any) -> dict[str, Any]:
        """Apply one request to its rollout's game, and return the body of the response."""
        rollout_id = headers[ROLLOUT_HEADER]
        if operation == "seed":
            self.games[rollout_id] = Game(_new_env(body["seed"]), body["turns"])
            return self.games[rollout_id].observation()
        game = self.games[rollout_id]
        if operation == "step":
            return game.step(body["action"])
        played = (*game.returns, game.best)
        reward = round(sum(played) / len(played), 6)
        return {"reward": reward, "episodes": len(played), "turns": game.turn}

    def export_session(self, rollout_id: str) -> Any:
        if (game := self.games.get(rollout_id)) is None:
            return None
        return {
            "turns": game.turns,
            "turn": game.turn,
            "position": int(game.env.s),
            "generator": game.env.np_random.bit_generator.state,
            "returns": list(game.returns),
            "best": game.best,
        }

    def import_session(self, rollout_id: str, state: Any) -> None:
        env = _new_env(0)
        env.s = state["position"]
        env.np_random.bit_generator.state = state["generator"]
        returns = tuple(state["returns"])
        self.games[rollout_id] = Game(env, state["turns"], state["turn"], returns, state["best"])

    def drop_session(self, rollout_id: str) -> None:
        self.games.pop(rollout_id, None)


def _new_env(seed: int) -> Any:
    # Without the wrappers, the position and the generator are the entire state.
    env = gymnasium.make("FrozenLake-v1", map_name="8x8", is_slippery=True).unwrapped
    env.reset(seed=seed)
    return env


LAKE = Lake()
APP = LAKE.app


async def play(task: dict[str, Any], http: httpx.AsyncClient) -> dict[str, Any]:
    """Play one rollout. This is an ordinary loop, which knows nothing about snapshots."""

    async def post(url: str, body: dict[str, Any]) -> Any:
        return (await http.post(url, json=body)).raise_for_status().json()

    sample = task.get("first_sample", 0) + task.get("generation", 0)
    lake: dict[str, Any] = {key: task[key] for key in ("seed", "turns") if key in task}
    seen = await post("http://tools/seed", lake)
    history: list[list[Any]] = []  # the move and the reward of each turn
    while not seen["done"]:
        request = _request(seen["board"], [move for move, _ in history], sample)
        reply = await post("http://policy/v1/chat/completions", request)
        move = _move_in(reply["choices"][0]["message"]["content"])
        seen = await post("http://tools/step", {"action": move})
        history.append([move, seen["reward"]])
    return {**await post("http://tools/verify", {}), "history": history}


def _request(board: str, moves: list[str], sample: int) -> dict[str, Any]:
    moved = ", ".join(moves[-REMEMBERED:]) or "not yet"
    question = f"You moved {moved}.\n{board}\nChoose left, down, right or up."
    return {
        "messages": [{"role": "system", "content": SYSTEM}, {"role": "user", "content": question}],
        "response_format": {
            "type": "json_schema",
            "json_schema": {"name": "move", "schema": SCHEMA, "strict": True},
        },
        "max_tokens": 32,
        "temperature": 1.5,  # At 1, a small model repeats its last move forever.
        "seed": SEEDS_PER_SAMPLE * sample + len(moves),
        "logprobs": True,
    }


def _move_in(content: str) -> str:
    try:
        move = json.loads(content)["action"]
    except (ValueError, TypeError, KeyError):
        return FALLBACK
    return move if move in MOVES else FALLBACK
