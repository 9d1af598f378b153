"""Rollouts wait for a WebSocket environment that has no room for them."""

from __future__ import annotations

import asyncio
import json
from types import SimpleNamespace

import pytest

from quiesce.participants.gym.protocol import wire
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.resource import websockets
from tests.branches.support import REPLAYED
from tests.harness.job import MODEL_S, ask
from tests.recovery.job import ROLLOUTS, RecoveryJob, generate, simulated
from tests.recovery.room import Room

URL = "http://tools/ws/.websocket"
TURNS = 2


async def loop(task, http):
    """Play two episodes, each within a limit that leaves no time to wait."""
    for number in range(2):
        async with asyncio.timeout((TURNS + 0.9) * MODEL_S):
            assert (await ask(http, URL, {"action": "open"})).get("connection", 0) == number
            for turn in range(1, TURNS + 1):
                message = {"action": "send", "connection": number, "frame": {"text": "+"}}
                assert json.dumps(await ask(http, URL, message)).count("+") == turn
                await generate(http, (task, number, turn))
            await ask(http, URL, {"action": "close", "connection": number, "closure": {}})
    return {"reward": 1.0}


def job_in(root, new_room):
    return RecoveryJob(
        root, loop=loop, environment=lambda: SimpleNamespace(app=new_room()), **REPLAYED
    )


@pytest.mark.parametrize("refusal", ["CAPACITY_REACHED", "handshake", "late"])
@simulated
async def test_rollouts_wait_for_a_place_and_keep_their_turns(root, monkeypatch, refusal):
    monkeypatch.setattr(websockets, "MAX_REFUSALS", 20)
    job = job_in(root, lambda: Room(refusal, 2))
    await job.begin(save_after=8, then=0)
    await job.save()
    await job.crash()
    await asyncio.sleep(MODEL_S)
    job.replace("tools")
    assert await job.results() == [{"reward": 1.0}] * ROLLOUTS
    assert job.start_overs() == []
    assert job.generations.total() <= 2 * TURNS * ROLLOUTS + 2  # Two were in flight at the crash.


@pytest.mark.parametrize(
    ("refusal", "limit"),
    [("CAPACITY_REACHED", "MAX_REFUSALS"), ("FACTORY_ERROR", "MAX_FAILED_STARTS")],
)
@simulated
async def test_an_environment_that_admits_nobody_needs_a_repair(root, monkeypatch, refusal, limit):
    monkeypatch.setattr(websockets, limit, 3)
    suspensions = asyncio.Queue()
    suspend = LoopRun.suspend

    def noting(run, code, detail):
        suspensions.put_nowait((code, refusal in detail))
        return suspend(run, code, detail)

    monkeypatch.setattr(LoopRun, "suspend", noting)
    job = job_in(root, lambda: Room(refusal, 0))
    await job.start_trainer().restore()
    assert await asyncio.wait_for(suspensions.get(), 30) == (wire.NEEDS_REPAIR, True)
    assert not await job.trainer.rows()


@simulated
async def test_a_session_that_is_saved_between_two_refusals_continues(root):
    room = Room("handshake", ROLLOUTS)
    job = job_in(root, lambda: room)
    await job.begin(save_after=None, then=0)
    room.places = -2 * ROLLOUTS  # No second episode gets a place.
    await asyncio.sleep(2 * TURNS * MODEL_S)
    await job.save()
    room.places = 2 * ROLLOUTS
    await job.crash()
    assert await job.results() == [{"reward": 1.0}] * ROLLOUTS
    assert job.start_overs() == []
