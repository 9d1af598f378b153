"""No recovery applies a call twice in a replayed app that has its own session ids (L5)."""

from __future__ import annotations

import itertools
import time
import uuid
from collections import defaultdict

import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse

from tests.harness.job import ask
from tests.recovery.job import ROLLOUTS, TURNS, RecoveryJob, generate, simulated


class Notebooks:
    """A tool whose replies show a session's state only at the end."""

    numbers = itertools.count()

    def __init__(self):
        self.notes = defaultdict(list)
        self.process = next(self.numbers)

    async def app(self, scope, receive, send):
        body = await Request(scope, receive).json()
        if scope["path"] == "/open":
            reply = {"id": uuid.uuid4().hex}
        elif scope["path"] == "/write":
            self.notes[body["id"]].append(body["turn"])
            reply = {"process": self.process}
        else:
            reply = {"notes": self.notes[body["id"]]}
        await JSONResponse(reply)(scope, receive, send)


@pytest.mark.parametrize("id_from", ["tool", "agent"])
@pytest.mark.parametrize("lost", ["agent", "tools"])
@simulated
async def test_a_session_has_each_call_once(root, lost, id_from):
    async def loop(task, http):
        """Its requests and replies both differ when another process repeats them."""
        session = {"id": uuid.uuid4().hex}
        if id_from == "tool":
            session = await ask(http, "http://tools/open", {})
        for turn in range(TURNS):
            await generate(http, turn)
            await ask(http, "http://tools/write", session | {"turn": turn, "at": time.monotonic()})
        return {"reward": 1.0} | await ask(http, "http://tools/read", session)

    job = RecoveryJob(root, codec=None, mode="replay", loop=loop, environment=Notebooks)
    await job.begin()
    job.replace(lost)
    assert [result["notes"] for result in await job.results()] == [list(range(TURNS))] * ROLLOUTS
