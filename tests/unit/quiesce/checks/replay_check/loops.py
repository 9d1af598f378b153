"""A loop that can be changed in many ways, and its histories from real servers."""

from __future__ import annotations

import asyncio
import random
import time
from pathlib import Path
from typing import Any

import httpx

from quiesce.checks.loop_check.in_process import LoopCheck, ServerSet
from quiesce.checks.loop_check.model import ScriptedModel
from quiesce.checks.one_rollout import ROLLOUT, Reports
from quiesce.fsm.ports.outcome import Refused
from quiesce.gym import step
from quiesce.participants.gym.protocol import wire
from quiesce.participants.histories.history import History
from quiesce.servers.resource.server import ResourceServer
from tests.gym_world import Counter

TURNS, SAVED_AT = 4, 3
TASK = {"say": "count"}
CHAT = "http://policy/v1/chat/completions"
GRADED: list[Any] = []


@step
def grade(counts: list[int]) -> int:
    GRADED.append(counts)
    return sum(counts)


@step
async def note(turn: int) -> None:
    GRADED.append(turn)


async def ask(http: httpx.AsyncClient, *said: str, **more: Any) -> str:
    messages = [{"role": "user", "content": text} for text in said]
    reply = await http.post(CHAT, json={"messages": messages, **more})
    return reply.json()["choices"][0]["message"]["content"]


async def add(http: httpx.AsyncClient, n: int, route: str = "add") -> int:
    return (await http.post(f"http://tools/{route}", json={"n": n})).json()["count"]


def add_in_thread(n: int) -> int:
    time.sleep(0.001)
    with httpx.Client(verify=False) as own:
        return own.post("http://127.0.0.1:8001/add", json={"n": n}).json()["count"]


class Agent:
    """An agent loop that uses many features in each turn.

    A turn has a timeout, parallel calls, a thread that calls a server by its IP address, a sleep
    and a recorded step.
    """

    system = "Use the tools a, b."

    async def __call__(self, task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        counts: list[int] = []
        for turn in range(1, self.turns() + 1):
            async with asyncio.timeout(60):
                await self.think(http, turn, f"{task['say']} {counts} {random.random()}")
            await self.act(http, turn)
            counts.append(await asyncio.to_thread(add_in_thread, turn))
            await self.rest(turn)
        return await self.end(http, counts)

    def turns(self) -> int:
        return TURNS

    async def think(self, http: httpx.AsyncClient, turn: int, said: str) -> None:
        await ask(http, self.system, said)

    async def act(self, http: httpx.AsyncClient, turn: int) -> None:
        await asyncio.gather(add(http, 1), add(http, 2))

    async def rest(self, turn: int) -> None:
        await asyncio.sleep(0.001)
        await note(turn)

    async def end(self, http: httpx.AsyncClient, counts: list[int]) -> Any:
        return {"reward": grade(counts)}


def changed(**members: Any) -> Agent:
    return type("Changed", (Agent,), members)()


def _life(loop: Any, folder: Path, model: ScriptedModel) -> ServerSet:
    def tools(root: Path, token: str) -> ResourceServer:
        counter = Counter()
        return ResourceServer("tools", counter.app, codec=counter, root=root, token=token)

    return ServerSet(LoopCheck(loop, TASK, (), [tools]), folder, model)


def _model(**options: Any) -> ScriptedModel:
    return ScriptedModel(lambda _, number: f"answer {number}", **options)


async def finished(loop: Any, folder: Path) -> History:
    life = _life(loop, folder, _model())
    return History.of_reply(await life.run(0, expect="fresh", with_journal=True))


async def saved(loop: Any, folder: Path) -> tuple[History, Reports]:
    """Save into `folder` at model reply number SAVED_AT. Return the history and the reports."""
    model = _model(hold_from=SAVED_AT)
    life = _life(loop, folder, model)
    running = life.run(0, expect="fresh")
    await model.reached.wait()
    reports = await life.save(model)
    history = History(rollout_id=ROLLOUT, journal=life.agent._rollouts.entries[ROLLOUT].record())
    await life.end(running)
    return history, reports


async def restored(loop: Any, folder: Path, reports: Reports, **asked: Any) -> wire.RunReply | None:
    """Restore and continue on new servers. Return None if the rollout has to start over."""
    life = _life(loop, folder, _model())
    await life.restore(reports)
    (line,) = reports[life.agent.name].continuations
    call = line.last_committed_model_call_id
    try:
        return await life.run(1, expect="continuation", expect_call=call, **asked)
    except Refused as refusal:
        if refusal.code != wire.REPLAY_MISMATCH:
            raise
        return None
