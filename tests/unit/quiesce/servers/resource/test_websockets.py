"""WebSockets as HTTP calls. tests/agents has the clients that make these calls."""

import asyncio
import contextlib
import random

import aiohttp
import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import WebSocketRoute

from quiesce.gym import ResourceServer
from quiesce.participants.gym.protocol import ends
from quiesce.servers.hold.codec_stalls import CodecStalls
from quiesce.servers.resource.protocol_state import ProtocolState
from quiesce.testing import check_loop
from tests.jobs.model import served
from tests.unit.quiesce.servers.resource.websocket_app import app, turn

URL = "http://env/ws/.websocket"


def client_of(state, app):
    return httpx.AsyncClient(transport=httpx.ASGITransport(state.wrap(app, "p0_g0")))


def test_a_random_number_drawn_in_a_thread_pool_is_the_same_after_a_restore():
    async def loop(task, http):
        await http.post(URL, json={"action": "open"})
        await http.post(URL, json={"action": "send", "frame": {"text": "draw"}})
        await turn(http)
        reply = await http.post(URL, json={"action": "send", "frame": {"text": ""}})
        return float(reply.json()["frames"][0]["text"])

    def server(root, token):
        return ResourceServer("env", app, mode="replay", root=root, token=token)

    assert "1 exact" in str(check_loop(loop, model=["go"], servers=[server]))


async def test_a_dropped_session_is_closed_before_the_next_one_opens():
    events, state = [], ProtocolState(None, "replay", CodecStalls())

    async def slow_to_close(*arguments):
        events.append("open")
        await app(*arguments)
        await asyncio.sleep(0.01)
        events.append("closed")

    async with client_of(state, slow_to_close) as http:
        await http.post(URL, json={"action": "open"})
        state.drop_session("p0_g0")
        await http.post(URL, json={"action": "open"})
        await http.post(URL, json={"action": "close", "closure": {}})
    assert events == ["open", "closed"] * 2


@pytest.mark.parametrize(
    ("mode", "action", "status"),
    [("replay", "poll", 400), ("replay", "dance", 400), ("export", "open", 404)],
)
async def test_an_impossible_operation_is_refused(mode, action, status):
    async with client_of(ProtocolState(None, mode, CodecStalls()), app) as http:
        assert (await http.post(URL, json={"action": action})).status_code == status


def test_a_loop_that_opens_a_websocket_with_aiohttp_runs_again():
    async def loop(task, http):
        async with aiohttp.ClientSession() as session:
            with contextlib.suppress(aiohttp.WSServerHandshakeError):
                await session.ws_connect(f"{url}/missing")
        await turn(http)

    with served(app) as url:
        report = str(check_loop(loop, model=["go"], may_start_over=True))
    assert "1 ran again" in report
    assert "opens a WebSocket" in report


@pytest.mark.parametrize(
    ("code", "is_outage"),
    [
        (1012, True),
        (1013, True),
        ("SESSION_ERROR", True),
        (1011, False),
        ("EXECUTION_ERROR", False),
    ],
)
async def test_an_error_in_mid_episode_is_an_outage_or_gets_a_warning(caplog, code, is_outage):
    async def breaking(websocket):
        await websocket.accept()
        await websocket.send_text(await websocket.receive_text())
        await websocket.receive_text()
        if isinstance(code, int):
            await websocket.close(code)
        else:
            await websocket.send_json({"type": "error", "data": {"code": code}})

    tool = Starlette(routes=[WebSocketRoute("/ws", breaking)])
    async with client_of(ProtocolState(None, "replay", CodecStalls()), tool) as http:
        await http.post(URL, json={"action": "open"})
        for text in ("reset", "step"):
            reply = await http.post(URL, json={"action": "send", "frame": {"text": text}})
    assert (ends.HEADER in reply.headers) == is_outage
    assert ("p0_g0" in caplog.text) != is_outage


def test_a_start_that_fails_by_chance_is_tried_with_other_random_numbers(monkeypatch):
    monkeypatch.setattr("quiesce.servers.agent.calls.ADMISSION_PAUSE_S", 0)
    drawn = []

    async def unlucky(scope, receive, send):
        drawn.append(random.random())
        if drawn[-1] == drawn[0]:
            await send({"type": "websocket.close", "code": 1013})
        else:
            await app(scope, receive, send)

    async def loop(task, http):
        for _ in range(2):
            assert (await http.post(URL, json={"action": "open"})).json()["frames"]
            await turn(http)

    def server(root, token):
        return ResourceServer("env", unlucky, mode="replay", root=root, token=token)

    assert "2 exact" in str(check_loop(loop, model=["go"] * 2, servers=[server]))
