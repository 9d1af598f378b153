"""The job's workload: models whose replies depend on their weights, stateful tools, and a loop."""

from __future__ import annotations

import asyncio
import json
import random
import zlib
from pathlib import Path
from typing import Any

import httpx
from attrs import define
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce import Anchor
from quiesce.demo.scripted import Scripted, completion, generation_after
from quiesce.participants.controller.dispatch import ChangeNotifier
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.placement import service_of
from quiesce.servers.policy.capture import POLICY_VERSION
from quiesce.servers.resource.server import ResourceServer
from tests.assembled.trainer import BOOTSTRAP
from tests.gym_world import Counter

MAX_TURNS = 5
SLOWEST_S = 3.0  # The longest time that a model takes to reply.
MOVES = {"sides": [4, 6, 20], "more": [True, True, True, False]}


@define(eq=False)
class Call:
    """One model call. `about` is its conversation, which is unique in a job without crashes."""

    about: str
    asked_s: float
    answered_s: float = float("inf")


class Models:
    """A job's models, which share their weights. `calls` lists the calls of all attempts."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.answered, self.bell = 0, ChangeNotifier()
        self._said = Scripted()
        self.load(BOOTSTRAP)
        self.app = Starlette(routes=[Route("/v1/chat/completions", self.answer, methods=["POST"])])

    def load(self, weights: Anchor) -> None:
        self.version, self._said.seed = weights.step, zlib.crc32(weights.fingerprint.encode())

    async def answer(self, request: Request) -> JSONResponse:
        asked, now_s = await request.json(), asyncio.get_running_loop().time
        call = Call(asked["messages"][-1]["content"], now_s())
        self.calls.append(call)
        reply = completion(generation_after(asked["messages"], self._said.draw(asked, MOVES)))
        reply["prompt_token_ids"] = list(map(len, call.about.split()))
        headers = {POLICY_VERSION: str(self.version)}
        await asyncio.sleep(SLOWEST_S * (zlib.crc32(call.about.encode()) % 100 + 1) / 100)
        call.answered_s = now_s()
        self.answered += 1
        self.bell.notify()
        return JSONResponse(reply, headers=headers)


class Dice:
    """A tool whose sessions are random number generators. It is also their codec."""

    def __init__(self) -> None:
        self.sessions: dict[str, random.Random] = {}
        self.app = Starlette(routes=[Route("/roll", self.roll, methods=["POST"])])

    async def roll(self, request: Request) -> JSONResponse:
        sides = (await request.json())["sides"]
        rollout = request.headers[wire.ROLLOUT]
        dice = self.sessions.setdefault(rollout, random.Random(rollout))
        return JSONResponse({"rolled": dice.randint(1, sides)})

    def export_session(self, rollout_id: str) -> Any:
        if rollout_id not in self.sessions:
            return None
        version, numbers, gauss = self.sessions[rollout_id].getstate()
        return [version, list(numbers), gauss]

    def import_session(self, rollout_id: str, state: Any) -> None:
        version, numbers, gauss = state
        self.sessions[rollout_id] = random.Random()
        self.sessions[rollout_id].setstate((version, tuple(numbers), gauss))

    def drop_session(self, rollout_id: str) -> None:
        self.sessions.pop(rollout_id, None)


async def judge(request: Request) -> JSONResponse:
    """Compute the reward from the history, without keeping any state."""
    return JSONResponse({"reward": sum((await request.json())["history"]) / 100})


def tools(name: str, root: Path, token: str) -> ResourceServer:
    """Return the named tool server: `dice` has a codec, `notes` replays, `judge` is stateless."""
    match service_of(name).partition(".")[0]:
        case "dice":
            dice = Dice()
            return ResourceServer(name, dice.app, dice, root=root, token=token)
        case "notes":
            return ResourceServer(name, Counter().app, mode="replay", root=root, token=token)
    app = Starlette(routes=[Route("/verify", judge, methods=["POST"])])
    return ResourceServer(name, app, mode="stateless", root=root, token=token)


async def play(task: dict[str, Any], http: httpx.AsyncClient, at: str = "") -> dict[str, Any]:
    """Follow the model's moves until it stops. Each move rolls dice, and may write down a number at
    the same time. A judge then gives the reward. `at` is the suffix of the servers' names."""
    seen: list[int] = []
    for _ in range(MAX_TURNS):
        text = f"{task['say']}, sample {task['generation']}: {seen}"
        asked = {"messages": [{"role": "user", "content": text}]}
        reply = await _post(http, f"http://policy{at}/v1/chat/completions", asked)
        move = json.loads(reply["choices"][0]["message"]["content"])
        calls = [_post(http, f"http://dice{at}/roll", {"sides": move["sides"]})]
        if not task["alone"]:
            calls.append(_post(http, f"http://notes{at}/add", {"n": move["sides"]}))
        seen += [number for answer in await asyncio.gather(*calls) for number in answer.values()]
        if not move["more"]:
            break
    verdict = await _post(http, f"http://judge{at}/verify", {"history": seen})
    # `turns` and `token` are for the audit.
    return {"reward": verdict["reward"], "history": seen, "turns": len(seen), "token": ""}


async def _post(http: httpx.AsyncClient, url: str, body: Any) -> Any:
    reply = await http.post(url, json=body)
    reply.raise_for_status()
    return reply.json()
