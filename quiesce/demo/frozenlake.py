"""FrozenLake as a tool server, which is stateful and random, yet restored bit for bit.

A rollout plays several episodes in a row on Gymnasium's slippery 8x8 lake. It has 12 to 20 turns in
total, derived from its seed, unless its task gives a number. The server keeps one session per
rollout, identified by the header `x-quiesce-rollout`, and is its own codec.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import gymnasium
from attrs import define, field, frozen, validators
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce.demo.events import EffectLog
from quiesce.demo.options import MAX_TURNS
from quiesce.participants.gym.protocol import wire
from quiesce.util import strict

ACTIONS = ("left", "down", "right", "up")  # Gymnasium's numbers 0 to 3
MIN_TURNS = 12
SIDE, GOAL = 8, 63
CODES = {400: wire.BAD_REQUEST, 404: "no_session", 409: "rollout_over"}


def turns_of(seed: int) -> int:
    """Return the number of turns of the rollout with this seed."""
    digest = hashlib.sha256(f"turns {seed}".encode()).digest()
    return MIN_TURNS + digest[0] % (MAX_TURNS - MIN_TURNS + 1)


@frozen(kw_only=True)
class LakeState:
    """A session in JSON form.

    Attributes:
        generator: The state of numpy's bit generator. Python's json keeps its 128-bit integers
            exact.
        returns: The best progress in each finished episode.
        best: The best progress in the current episode.
    """

    turns: int = field(validator=[validators.ge(1), validators.le(MAX_TURNS)])
    turn: int = field(validator=validators.ge(0))
    position: int = field(validator=[validators.ge(0), validators.le(GOAL)])
    generator: dict[str, Any]
    returns: tuple[float, ...]
    best: float
    token: str


@define
class LakeSession:
    """One rollout's game. `env` holds the position and the random generator."""

    env: Any
    turns: int
    turn: int = 0
    returns: tuple[float, ...] = ()
    best: float = 0.0
    token: str = ""

    @classmethod
    def start(cls, seed: int, turns: int) -> LakeSession:
        """Start a seeded game that lasts for `turns` turns."""
        env = _make_lake_env()
        env.reset(seed=seed)
        return cls(env, turns)

    def step(self, action: str) -> dict[str, Any]:
        """Apply one action, and start the next episode if this one ends."""
        position, reward, ended, _, _ = self.env.step(ACTIONS.index(action))
        self.turn += 1
        self.best = max(self.best, _progress(int(position)))
        if ended:
            self.returns, self.best = (*self.returns, self.best), 0.0
            self.env.reset()
        return self.view(reward=float(reward), episode_over=bool(ended))

    def view(self, *, reward: float = 0.0, episode_over: bool = False) -> dict[str, Any]:
        """Return the agent's observation."""
        return {
            "board": self.board(),
            "reward": reward,
            "episode": len(self.returns) + 1,
            "episode_over": episode_over,
            "turn": self.turn,
            "done": self.turn >= self.turns,
        }

    def board(self) -> str:
        """Draw the board in eight lines, with A for the player, S start, F ice, H hole, G goal."""
        cells = [bytes(cell).decode() for cell in self.env.desc.flat]
        cells[int(self.env.s)] = "A"
        return "\n".join("".join(cells[row : row + SIDE]) for row in range(0, SIDE * SIDE, SIDE))

    def verdict(self) -> dict[str, Any]:
        """Return the result, whose reward is the mean of each episode's best progress (0 to 1)."""
        played = (*self.returns, self.best)
        reward = round(sum(played) / len(played), 6)
        return {"reward": reward, "episodes": len(played), "turns": self.turn, "token": self.token}

    def state(self) -> LakeState:
        """Return everything needed to rebuild this game, including the random generator."""
        return LakeState(
            turns=self.turns,
            turn=self.turn,
            position=int(self.env.s),
            generator=self.env.np_random.bit_generator.state,
            returns=self.returns,
            best=self.best,
            token=self.token,
        )

    @classmethod
    def of(cls, state: LakeState) -> LakeSession:
        """Rebuild a session from its state. Raises ValueError for an invalid generator state."""
        env = _make_lake_env()
        env.reset()
        env.s = state.position
        try:
            env.np_random.bit_generator.state = state.generator
        except (KeyError, TypeError, ValueError, OverflowError) as error:
            raise ValueError(
                f"the saved state of numpy's random generator is invalid: {error}"
            ) from None
        return cls(env, state.turns, state.turn, state.returns, state.best, state.token)


class Lake:
    """The tool server, whose `app` serves POST /seed, /step and /verify, and its session codec.

    `effects` is the path of the effect log, which is deliberately not part of any session.
    """

    def __init__(self, effects: Path) -> None:
        self.sessions: dict[str, LakeSession] = {}
        self.log = EffectLog(effects)
        routes = {"/seed": self._seed, "/step": self._step, "/verify": self._verify}
        self.app = Starlette(
            routes=[Route(path, handler, methods=["POST"]) for path, handler in routes.items()],
            exception_handlers={HTTPException: _refusal},
        )

    async def _seed(self, request: Request) -> JSONResponse:
        """Handle POST /seed, which starts the rollout's game and returns the first observation."""
        body = await _body(request)
        seed = body.get("seed")
        if type(seed) is not int or seed < 0:
            raise HTTPException(400, f"seed must be an int >= 0, not {seed!r}")
        turns = body.get("turns", turns_of(seed))
        if type(turns) is not int or not 1 <= turns <= MAX_TURNS:
            raise HTTPException(400, f"turns must be an int from 1 to {MAX_TURNS}, not {turns!r}")
        session = self.sessions[_rollout(request)] = LakeSession.start(seed, turns)
        session.token = self.log.record("seed", request.headers, 0, "")
        return JSONResponse(session.view())

    async def _step(self, request: Request) -> JSONResponse:
        """Handle POST /step, which applies one move and returns the next observation."""
        action = (await _body(request)).get("action")
        if action not in ACTIONS:
            raise HTTPException(400, f"action must be one of {', '.join(ACTIONS)}, not {action!r}")
        session = self._session(request)
        if session.turn >= session.turns:
            raise HTTPException(409, f"{_rollout(request)} has played its {session.turns} turns")
        seen = session.step(action)
        session.token = self.log.record("step", request.headers, session.turn, session.token)
        return JSONResponse(seen)

    async def _verify(self, request: Request) -> JSONResponse:
        """Handle POST /verify, which returns the game's result and reward."""
        return JSONResponse(self._session(request).verdict())

    def _session(self, request: Request) -> LakeSession:
        """Return the game of the request's rollout, or raise HTTP 404."""
        rollout = _rollout(request)
        if rollout not in self.sessions:
            raise HTTPException(404, f"{rollout} has no session here: POST /seed first")
        return self.sessions[rollout]

    # The methods of `quiesce.gym.SessionCodec`. Each copies its state synchronously (H4).

    def export_session(self, rollout_id: str) -> Any:
        """Return the session's state as JSON, or None if there is no such session."""
        session = self.sessions.get(rollout_id)
        return None if session is None else strict.write(session.state())

    def import_session(self, rollout_id: str, state: object) -> None:
        """Load a session. Bad state raises `strict.BadInput` and leaves any existing one intact."""
        what = f"FrozenLake session of {rollout_id}"
        known = strict.read(LakeState, state, what)
        try:
            self.sessions[rollout_id] = LakeSession.of(known)
        except ValueError as error:
            raise strict.BadInput(what, [str(error)]) from None

    def drop_session(self, rollout_id: str) -> None:
        """Delete the rollout's game, if it has one."""
        self.sessions.pop(rollout_id, None)


def _make_lake_env() -> Any:
    """Create Gymnasium's slippery 8x8 FrozenLake, without its wrappers."""
    # Unwrap the time limit and order checks, so that position and generator are the entire state.
    return gymnasium.make("FrozenLake-v1", map_name="8x8", is_slippery=True).unwrapped


def _progress(position: int) -> float:
    """Return how close a position is to the goal, from 0 at the start to 1 at the goal."""
    row, column = divmod(position, SIDE)
    return round((row + column) / (2 * (SIDE - 1)), 6)


def _rollout(request: Request) -> str:
    """Return the rollout id from the request's header, or raise HTTP 400."""
    rollout = request.headers.get(wire.ROLLOUT, "")
    if not rollout:
        raise HTTPException(400, f"the header {wire.ROLLOUT} must name the rollout")
    return rollout


async def _body(request: Request) -> Mapping[str, Any]:
    """Return the request's body as a JSON object, or raise HTTP 400."""
    try:
        body = await request.json()
    except ValueError:
        raise HTTPException(400, "the body must be JSON") from None
    if not isinstance(body, dict):
        raise HTTPException(400, f"the body must be a JSON object, not {type(body).__name__}")
    return body


async def _refusal(_: Request, error: Exception) -> JSONResponse:
    """Convert an HTTPException to a JSON error response."""
    assert isinstance(error, HTTPException)
    body = {"error": {"code": CODES[error.status_code], "detail": error.detail}}
    return JSONResponse(body, status_code=error.status_code)
