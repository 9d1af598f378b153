"""The clients of the `websockets` package in an agent loop."""

import asyncio
import contextlib
import itertools

import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route, WebSocketRoute

from quiesce import Tool
from quiesce.demo.processes import free_ports
from quiesce.gym import ResourceServer
from quiesce.jobs.tools import app_of
from quiesce.testing import check_loop
from tests.jobs.model import served
from tests.recovery.room import Room
from tests.unit.quiesce.servers.resource.websocket_app import app, turn

pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore")]


@pytest.fixture
def websockets():
    import websockets.sync.client

    return websockets


def check(loop, tool=app, **options):
    def server(root, token):
        return ResourceServer("env", tool, mode="replay", root=root, token=token)

    return str(check_loop(loop, model=["go"] * 3, servers=[server], **options))


def test_two_connections_continue_with_text_bytes_and_a_close_by_the_server(websockets):
    async def loop(task, http):
        first = await websockets.connect("ws://env/ws?name=ada", subprotocols=["v1"])
        async with websockets.connect("ws://env/ws") as second:
            assert (first.subprotocol, await first.recv()) == ("v1", "hello ada")
            await first.send(["a", "b"])
            await second.send(b"\xff")
            await turn(http)
            await first.send("c")
            await first.send("bye")
            assert [await second.recv(), await second.recv()] == ["hello ", b"\xff"]
            await turn(http)
        assert [message async for message in first] == ["ab", "abc"]
        assert first.close_reason == "done"
        with pytest.raises(websockets.ConnectionClosedOK):
            await first.send("late")

    assert "2 exact" in check(loop, depends_on_time=True)


def test_connect_may_have_the_attributes_of_release_13(websockets):
    class OldConnect(websockets.connect):
        async def __aenter__(self):
            vars(self).pop("uri", None)
            return await self

    async def loop(task, http):
        async with OldConnect("ws://env/ws") as connection:
            await turn(http)
        assert connection.close_code == 1000

    assert "1 exact" in check(loop)


def test_a_reader_task_does_not_block_a_save(websockets):
    async def read(connection):
        return [message async for message in connection]

    async def loop(task, http):
        async with websockets.connect("ws://env/ws") as connection:
            reader = asyncio.create_task(read(connection))
            for text in ("a", "b", "bye"):
                await turn(http)
                await connection.send(text)
            assert await reader == ["hello ", "a", "ab"]

    assert "3 exact" in check(loop, depends_on_time=True)


def test_an_http_call_does_not_overtake_a_message(websockets):
    moves = []

    async def play(websocket):
        moves.clear()
        await websocket.accept()
        moves.append(await websocket.receive_text())

    routes = [WebSocketRoute("/ws", play), Route("/moves", lambda _: JSONResponse(moves))]

    async def loop(task, http):
        async with websockets.connect("ws://env/ws") as connection:
            await connection.send("e4")
            assert (await http.get("http://env/moves")).json() == ["e4"]
        await turn(http)

    assert "1 exact" in check(loop, Starlette(routes=routes))


@pytest.mark.timeout(60)
def test_close_stops_waiting_for_an_unanswered_message(websockets):
    may_reply = asyncio.Event()

    async def stuck(websocket):
        await websocket.accept()
        async for text in websocket.iter_text():
            while not may_reply.is_set():  # noqa: ASYNC110  each attempt has its own event loop
                await asyncio.sleep(0.01)
            await websocket.send_text(text)

    async def loop(task, http):
        may_reply.clear()
        async with websockets.connect("ws://env/ws", close_timeout=0.01) as connection:
            await connection.send("step")
        may_reply.set()
        for _ in range(2):
            await http.get("http://env/missing")  # waits for the late reply
            await turn(http)
        assert (connection.close_code, connection.state.name) == (1006, "CLOSED")
        with pytest.raises(websockets.ConnectionClosedError):
            await connection.recv()

    tool = Starlette(routes=[WebSocketRoute("/ws", stuck)])
    assert "0 started over, 0 wrong" in check(loop, tool, depends_on_time=True)


def test_a_wrong_path_and_a_failing_handler_raise_the_usual_errors(websockets):
    async def loop(task, http):
        with pytest.raises(websockets.InvalidStatus):
            await websockets.connect("ws://env/missing")
        async with websockets.connect("ws://env/ws") as connection:
            await connection.recv()
            await connection.send("raise")
            with pytest.raises(websockets.ConnectionClosedError):
                await connection.recv()
        await turn(http)

    assert "1 exact" in check(loop)


def test_an_unprompted_message_arrives_and_makes_the_loop_run_again(websockets):
    async def loop(task, http):
        async with websockets.connect("ws://env/ws") as connection:
            await connection.send("later")
            assert [await connection.recv(), await connection.recv()] == ["hello ", "now"]
            await turn(http)

    report = check(loop, may_start_over=True, depends_on_time=True)
    assert "1 ran again" in report
    assert "unprompted" in report


@pytest.mark.parametrize("is_blocking", [False, True])
def test_a_server_outside_the_job_is_reached_again_after_a_crash(websockets, is_blocking):
    def greeting():
        with websockets.sync.client.connect(address, proxy=None) as connection:
            return connection.recv()

    async def loop(task, http):
        if is_blocking:
            assert await asyncio.to_thread(greeting) == "hello "
        else:
            async with websockets.connect(address, proxy=None) as connection:
                assert await connection.recv() == "hello "
        await turn(http)

    with served(app) as url:
        address = f"{url.replace('http', 'ws')}/ws"
        assert "1 ran again" in check(loop, may_start_over=True)


def test_a_running_server_that_is_down_gives_no_reward(websockets):
    async def loop(task, http):
        with contextlib.suppress(ConnectionError):
            await websockets.connect("ws://env/ws")
        await turn(http)

    [port] = free_ports(1)
    with pytest.raises(AssertionError, match="a tool server failed"):
        check(loop, app_of(Tool(url=f"http://127.0.0.1:{port}")))


async def reply_and_vanish(scope, receive, send):
    """Ends without a close frame, like a server that is killed, unless told to restart."""
    await receive()
    await send({"type": "websocket.accept"})
    if (text := (await receive()).get("text")) != "die":
        await send({"type": "websocket.send", "text": "you won"})
    if text == "restart":
        await send({"type": "websocket.close", "code": 1012})


def test_a_running_server_may_end_without_closing_after_its_reply(websockets):
    async def loop(task, http):
        async with websockets.connect("ws://env/ws") as connection:
            await connection.send("move")
            assert await connection.recv() == "you won"
            await turn(http)

    with served(reply_and_vanish) as url:
        assert "1 exact" in check(loop, app_of(Tool(url=url)))


@pytest.mark.parametrize(
    "actions", ["die", "die recv", "move recv move", "move recv recv", "restart recv recv"]
)
def test_a_running_server_that_is_lost_while_needed_gives_no_reward(
    websockets, monkeypatch, actions
):
    async def loop(task, http):
        with contextlib.suppress(websockets.ConnectionClosed):
            async with websockets.connect("ws://env/ws") as connection:
                for action in actions.split():
                    await (connection.recv() if action == "recv" else connection.send(action))
        await turn(http)

    monkeypatch.setattr("quiesce.replay.patches.websocket_clients.FIRST_POLL_S", 0.01)
    with served(reply_and_vanish) as url, pytest.raises(AssertionError, match="tool server failed"):
        check(loop, app_of(Tool(url=url)))


def test_a_session_on_a_running_server_is_rebuilt(websockets):
    async def add_up(scope, receive, send):
        await receive()
        await send({"type": "websocket.accept"})
        texts = ""
        while text := (await receive()).get("text"):
            texts += text
            await send({"type": "websocket.send", "text": texts})

    async def loop(task, http):
        async with websockets.connect("ws://env/ws") as connection:
            for expected in ("a", "aa", "aaa"):
                await connection.send("a")
                assert await connection.recv() == expected
                await turn(http)

    with served(add_up) as url:
        assert "3 exact" in check(loop, app_of(Tool(url=url)))


def test_a_slow_reply_of_a_running_server_belongs_to_its_message(websockets, monkeypatch, caplog):
    monkeypatch.setattr("quiesce.jobs.workers.websocket_proxy.SLOW_REPLY_S", 0)
    test_a_session_on_a_running_server_is_rebuilt(websockets)
    assert "has not replied" in caplog.text


@pytest.mark.parametrize("refusal", ["CAPACITY_REACHED", "handshake", "late"])
def test_a_running_server_that_is_full_is_tried_again(websockets, refusal):
    is_full = itertools.cycle([True, False])

    async def echo(websocket):
        if next(is_full):
            await Room(refusal, 0).refuse(websocket)
            return
        await websocket.accept()
        async for text in websocket.iter_text():
            await websocket.send_text(text)

    async def loop(task, http):
        async with websockets.connect("ws://env/ws") as connection:
            for text in "ab":
                await connection.send(text)
                assert await connection.recv() == text
                await turn(http)

    with served(Starlette(routes=[WebSocketRoute("/ws", echo)])) as url:
        assert "2 exact" in check(loop, app_of(Tool(url=url)))
