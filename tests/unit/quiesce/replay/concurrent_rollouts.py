"""Plays several rollouts at once against a slow model."""

from __future__ import annotations

import asyncio
import zlib
from collections import Counter

from tests.gym_protocol import reply_of
from tests.gym_world import GymHarness, fence
from tests.harness.model import MockModel

CHAT = "http://policy/v1/chat/completions"
ROLLOUTS = [f"p{number}_g0" for number in range(4)]


def slow_model(unit_s):
    async def delay(request):
        await asyncio.sleep(unit_s * (1 + zlib.crc32(await request.body()) % 100 / 100))

    return MockModel(before=delay)


def body(text):
    return {"messages": [{"role": "user", "content": text}]}


async def play(root, new_loop, crashes, unit_s=1.0, **agent):
    """Crash after each of these numbers of replies. Return the responses, and the model's calls."""
    root.mkdir()
    asked, saved = Counter(), None
    expect = {name: {} for name in ROLLOUTS}
    for life, replies in enumerate([*crashes, None]):
        world = GymHarness(root, new_loop(), slow_model(unit_s), agent=agent)
        if saved:
            await world.stage(fence(1, life + 1), *saved)
            await world.release(fence(1, life + 1))
        run = {"attempt_index": life, "incarnation": life + 1}
        order = ROLLOUTS[:: -1 if life % 2 else 1]
        runs = {
            name: world.start(name, task={"name": name}, **run, **expect[name]) for name in order
        }
        unfinished = runs.values()
        while unfinished and len(world.upstream.asked) < (replies or 0):
            _, unfinished = await asyncio.wait(unfinished, timeout=unit_s / 10)
        if replies is None:
            await asyncio.wait(runs.values())
        asked.update(call["messages"][0]["content"] for call in world.upstream.asked)
        if replies is not None:
            saved = await world.save(fence(2, life + 1), drain="none")
            assert not saved[1]["agent"].restarts
            expect = {name: {"expect": "finished"} for name in ROLLOUTS}
            for line in saved[1]["agent"].continuations:
                call = line.last_committed_model_call_id
                expect[line.rollout_id] = {"expect": "continuation", "expect_call": call}
            for server in world.servers.values():
                server.activate(life + 2)
            await world.release(fence(2, life + 1))
            await asyncio.wait(runs.values())
    return [runs[name].result() for name in ROLLOUTS], asked


def results(responses):
    replies = list(map(reply_of, responses))
    assert [reply.error for reply in replies] == [None] * len(ROLLOUTS)
    return [(reply.result, reply.turns) for reply in replies]
