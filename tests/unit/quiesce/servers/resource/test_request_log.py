"""Replay mode: a session is saved as the requests that built it."""

from __future__ import annotations

import itertools
import json
import random
import time
import uuid
from pathlib import Path
from typing import Any

import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from quiesce.participants.gym.protocol import wire
from quiesce.servers.resource import request_log
from tests.gym_world import (
    code,
    fence,
)
from tests.harness.resource import ResourceHarness

REPLAY = {"mode": "replay", "codec": None}


class Dice:
    """An app without snapshot support that keeps random ids and numbers in memory."""

    def __init__(self, first: int = 0) -> None:
        self.games: dict[str, list[Any]] = {}
        self.handled = first
        paths = {"/new": self.new, "/roll": self.roll, "/count": self.count}
        self.app = Starlette(
            routes=[Route(path, answer, methods=["POST"]) for path, answer in paths.items()]
        )

    async def new(self, request: Request) -> JSONResponse:
        game = uuid.uuid4().hex
        self.games[game] = [time.time(), request.headers.get("authorization")]
        return JSONResponse({"game": game})

    def roll(self, request: Request) -> JSONResponse:  # Not async, so it runs in a thread.
        rolled = self.games[request.headers["x-game"]]
        rolled.append(random.randrange(10**9))
        return JSONResponse(rolled)

    async def count(self, request: Request) -> JSONResponse:
        self.handled += 1
        return JSONResponse(self.handled)


async def ask(server: ResourceHarness, path: str, at: int, run: str = "1.0", **headers: str) -> Any:
    return await server.call(f"{run} {at}", at, path, run=run, headers=headers)


async def test_replay_in_another_process_reproduces_ids_and_random_numbers(tmp_path: Path) -> None:
    old = ResourceHarness(tmp_path, Dice(), **REPLAY)
    begun = await ask(old, "/new", 0, authorization="Bearer of-a-person")
    game = {"x-game": begun.json()["game"]}
    await ask(old, "/roll", 1, **game)
    saved = await old.save(fence(1))
    expected = (await ask(old, "/roll", 2, **game)).json()
    assert "of-a-person" not in (tmp_path / saved[0] / saved[1].files[0].path).read_text()

    new = ResourceHarness(tmp_path, Dice(), **REPLAY)
    await new.restore(fence(1, 2), *saved)
    again = await new.save(fence(2, 2))  # This saves before the session gets any request.
    newest = ResourceHarness(tmp_path, Dice(), **REPLAY)
    await newest.restore(fence(1, 3), *again)
    for server, run in ((new, "2.1"), (newest, "3.2")):
        answer = await ask(server, "/roll", 2, run, authorization="Bearer of-a-person", **game)
        assert answer.headers[wire.REVISION] == "3"
        assert answer.json() == expected


async def test_authorization_and_rollout_headers_are_not_logged() -> None:
    """Every call carries them, so the app would get them twice when the session is rebuilt."""

    async def app(scope: Any, receive: Any, send: Any) -> None:
        await Response("done")(scope, receive, send)

    log = request_log.RequestLog()
    of_the_call = [(b"authorization", b"me"), (wire.ROLLOUT.encode(), b"p1_g0")]
    scope = {"type": "http", "method": "GET", "path": "/", "query_string": b""}
    await log.call_and_log(app, {**scope, "headers": [*of_the_call, (b"x-game", b"1")]}, b"")
    assert log.record().entries[0].headers == (("x-game", "1"),)


async def test_a_different_response_on_replay_is_logged_and_the_session_starts_over(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old = ResourceHarness(tmp_path, Dice(), **REPLAY)
    assert (await ask(old, "/count", 0)).json() == 1
    saved = await old.save(fence(1))
    new = ResourceHarness(tmp_path, Dice(first=1), **REPLAY)
    await new.restore(fence(1, 2), *saved)
    refused = await ask(new, "/count", 1, "2.1")
    assert code(refused) == (409, wire.REVISION_MISMATCH)
    assert "POST /count, request 1 of 1, returned a different response (HTTP 200)" in caplog.text
    over = await ask(new, "/count", 0, "2.2", **{wire.LINEAGE: "2"})
    assert (over.json(), over.headers[wire.REVISION]) == (3, "1")


class Episode:
    """An app that measures the age of each session, as one with a time limit would."""

    def __init__(self) -> None:
        self.begun: dict[str, tuple[float, float]] = {}
        self.app = Starlette(routes=[Route("/age", self.age, methods=["POST"])])

    async def age(self, request: Request) -> JSONResponse:
        now = time.time(), time.monotonic()
        begun = self.begun.setdefault(request.headers[wire.ROLLOUT], now)
        return JSONResponse([now[0] - begun[0], now[1] - begun[1]])


async def test_a_restored_session_has_not_aged_by_any_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = (ResourceHarness(tmp_path, Episode(), **REPLAY) for _ in range(2))
    assert (await ask(old, "/age", 0)).json() == [0, 0]
    saved = await old.save(fence(1))
    shifts_s = {"_wall_us": 1e5, "_now_us": -1e9}  # Simulate another machine, a day later.
    for name, shift_s in shifts_s.items():
        shifted_us = int((time.time() + shift_s) * 1e6)
        monkeypatch.setattr(request_log, name, lambda now_us=shifted_us: now_us)
    await new.restore(fence(1, 2), *saved)
    for revision in (1, 2):
        ages = (await ask(new, "/age", revision, "2.1")).json()
        assert ages == [pytest.approx(0, abs=100)] * 2


class Handshake:
    """An MCP-like server. Its session ids come from the protocol; a codec saves its tool state."""

    def __init__(self) -> None:
        self.sessions: set[str] = set()
        self.texts: dict[str, str] = {}

    async def app(self, scope: Any, receive: Any, send: Any) -> None:
        request = Request(scope, receive)
        message = await request.json()
        if message["method"] == "initialize":
            session = uuid.uuid4().hex
            self.sessions.add(session)
            answer = JSONResponse({}, headers={"mcp-session-id": session})
        elif request.headers["mcp-session-id"] not in self.sessions:
            answer = JSONResponse("no such session", 404)
        else:
            rollout = request.headers[wire.ROLLOUT]
            self.texts[rollout] = self.texts.get(rollout, "") + message["method"]
            answer = JSONResponse([self.texts[rollout], str(uuid.uuid4())])
        await answer(scope, receive, send)

    def export_session(self, rollout_id: str) -> Any:
        return self.texts.get(rollout_id)

    def import_session(self, rollout_id: str, state: Any) -> None:
        self.texts[rollout_id] = state

    def drop_session(self, rollout_id: str) -> None:
        self.texts.pop(rollout_id, None)


async def test_with_a_codec_only_the_handshake_is_replayed(tmp_path: Path) -> None:
    marks = {wire.ROLLOUT: "p7_g2", wire.RUN: "1.0", wire.LINEAGE: "0"}
    numbers = itertools.count(1)

    async def say(server: ResourceHarness, method: str, **headers: str) -> Any:
        headers = marks | {wire.REQUEST: f"r{next(numbers)}"} | headers
        return await server.client.post("/", json={"method": method}, headers=headers)

    first, second = Handshake(), Handshake()
    old = ResourceHarness(tmp_path, first)
    session = (await say(old, "initialize")).headers["mcp-session-id"]
    ids = [(await say(old, "a", **{"mcp-session-id": session})).json()[1] for _ in range(2)]
    assert ids[0] != ids[1]
    saved = await old.save(fence(1))
    line = json.loads((tmp_path / saved[0] / saved[1].files[0].path).read_text())
    assert len(line["requests"]["asked"]) == 1

    new = ResourceHarness(tmp_path, second)
    await new.restore(fence(1, 2), *saved)
    answer = await say(new, "b", **{"mcp-session-id": session, wire.RUN: "2.1"})
    assert answer.json()[0] == "aab"


async def test_a_failed_session_import_affects_only_its_own_rollout(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class Picky(Handshake):
        broken = False

        def import_session(self, rollout_id: str, state: Any) -> None:
            if state == "bad":
                raise KeyError("board")
            super().import_session(rollout_id, state)

        def drop_session(self, rollout_id: str) -> None:
            super().drop_session(rollout_id)
            if self.broken:
                raise OSError("read-only")

    old, picky = Picky(), Picky()
    served = ResourceHarness(tmp_path, old)
    for rollout, method in (("p1", "bad"), ("p2", "good")):
        old.sessions.add("s")
        marks = {wire.ROLLOUT: rollout, wire.RUN: "1.0", wire.LINEAGE: "0", wire.REQUEST: "r"}
        headers = marks | {"mcp-session-id": "s"}
        await served.client.post("/", json={"method": method}, headers=headers)
    saved = await served.save(fence(1))
    new = ResourceHarness(tmp_path, picky)
    picky.broken = True
    await new.restore(fence(1, 2), *saved)
    picky.broken = False
    assert picky.texts == {"p2": "good"}
    assert "p1 starts over: import_session('p1'): KeyError: 'board'" in caplog.text
    headers = {
        wire.ROLLOUT: "p1", wire.RUN: "2.1", wire.LINEAGE: "0",
        wire.REQUEST: "r2", wire.EXPECT_REVISION: "1",
    }  # fmt: skip
    refused = await new.client.post("/", json={"method": "x"}, headers=headers)
    assert code(refused) == (409, wire.REVISION_MISMATCH)


def test_replay_mode_rejects_shared_isolation(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"'replay' .* shared"):
        ResourceHarness(tmp_path, Dice(), isolation="shared", **REPLAY)
