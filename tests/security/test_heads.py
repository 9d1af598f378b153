"""Size and time limits on a request's head, which apply before any token is checked."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import Any

import pytest
from uvicorn.server import ServerState

from quiesce.checks import virtual_time
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http import header_limits, limits

REQUEST = b"GET / HTTP/1.1\r\nHost: x\r\n"
POST = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"


class Wire(asyncio.Transport):
    """The server's end of a connection, without a network."""

    def __init__(self, protocol: Any) -> None:
        super().__init__()
        self.protocol, self.sent, self.closed = protocol, bytearray(), False
        protocol.connection_made(self)

    def say(self, data: bytes) -> None:
        if not self.closed:
            self.protocol.data_received(data)

    def write(self, data: Any) -> None:
        self.sent += data

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            asyncio.get_running_loop().call_soon(self.protocol.connection_lost, None)

    def is_closing(self) -> bool:
        return self.closed

    def set_protocol(self, protocol: Any) -> None:
        self.protocol = protocol

    def get_protocol(self) -> Any:
        return self.protocol

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass

    @property
    def status(self) -> int | None:
        """The response's status code, or None if nothing was sent."""
        return int(self.sent.split(b" ", 2)[1]) if self.sent else None


async def long_answer(scope: Any, receive: Any, send: Any) -> None:
    """An app that takes hours to respond, as `POST /run` can."""
    while (await receive())["more_body"]:
        pass
    await asyncio.sleep(3 * 3600)
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"done"})


async def refusal(scope: Any, receive: Any, send: Any) -> None:
    """An app that responds with 401 without reading the body."""
    await send({"type": "http.response.start", "status": 401, "headers": []})
    await send({"type": "http.response.body", "body": b"no"})


class WebSocket(asyncio.Protocol):
    """A fake WebSocket protocol that takes the connection over from the HTTP parser."""

    def __init__(self, **_: Any) -> None:
        self.heard = bytearray()

    def data_received(self, data: bytes) -> None:
        self.heard += data


def connected(app: Any = long_answer) -> Wire:
    config = header_limits.configuration(app, lifespan="off", ws=WebSocket)
    config.load()
    return Wire(
        header_limits.LimitedProtocol(config=config, server_state=ServerState(), app_state={})
    )


def at_once(data: bytes) -> list[bytes]:
    return [data]


def in_pieces(data: bytes) -> list[bytes]:
    return [data[at : at + 1000] for at in range(0, len(data), 1000)]


@pytest.mark.tries("a head without end")
@pytest.mark.parametrize("pieces", [at_once, in_pieces])
@pytest.mark.parametrize(
    "lines",
    [
        b"a: " + b"x" * limits.HEAD_BYTES,
        b"a: b\r\n" * (limits.HEADERS + 1),
        b"a: b\r\n" * limits.HEAD_BYTES,
    ],
)
def test_a_head_past_its_limits_is_431(
    lines: bytes, pieces: Callable[[bytes], list[bytes]], tried: Any
) -> None:
    async def main() -> None:
        connection = connected()
        for piece in pieces(REQUEST + lines + b"\r\n\r\n"):
            connection.say(piece)
        await asyncio.sleep(1.0)
        assert (connection.status, connection.closed) == (431, True)
        assert wire.TOO_LARGE.encode() in connection.sent
        tried()

    virtual_time.run(main())


def test_a_malformed_head_before_a_large_body_is_400() -> None:
    async def main() -> None:
        connection = connected()
        connection.say(REQUEST + b"no colon\r\n\r\n" + b"x" * 2 * limits.HEAD_BYTES)
        assert (connection.status, connection.closed) == (400, True)

    virtual_time.run(main())


@pytest.mark.tries("a head that never ends arriving")
def test_an_incomplete_head_times_out_with_408(tried: Any) -> None:
    """More bytes of the head do not extend the timeout."""

    async def main() -> None:
        for more in ([], [b"x"]):
            connection = connected()
            connection.say(REQUEST + b"a: ")
            await asyncio.sleep(limits.HEAD_TIMEOUT_S - 1)
            assert not connection.closed
            for piece in more:
                connection.say(piece)
            await asyncio.sleep(2)
            assert (connection.status, connection.closed) == (408, True)
            tried()

    virtual_time.run(main())


def test_a_connection_that_sends_no_request_is_closed() -> None:
    async def main() -> None:
        connection = connected()
        await asyncio.sleep(limits.IDLE_TIMEOUT_S - 1)
        assert not connection.closed
        await asyncio.sleep(2)
        assert (connection.status, connection.closed) == (None, True)

    virtual_time.run(main())


@pytest.mark.tries("a caller that falls silent")
def test_a_connection_is_closed_wherever_its_client_stops_sending(tried):
    """uvicorn cancels its own timer on any byte, even one that does not begin a request."""
    sized = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\n"
    pieces = [b"\r\n", REQUEST, POST, b"1\r\nx\r\n", b"0\r\n\r\n", sized, b"x"]

    async def main():
        for said in itertools.product(pieces, repeat=3):
            connection = connected(refusal)
            for piece in said:
                connection.say(piece)
                await asyncio.sleep(1)
            await asyncio.sleep(limits.IDLE_TIMEOUT_S)
            assert connection.closed, said
            tried()

    virtual_time.run(main())


def test_empty_lines_keep_no_connection_open():
    async def main():
        connection = connected()
        for _ in range(limits.IDLE_TIMEOUT_S + 1):
            connection.say(b"\r\n")
            await asyncio.sleep(1)
        assert connection.closed

    virtual_time.run(main())


def test_each_head_has_its_own_timeout():
    """This holds even if a head begins in the same chunk in which the previous one ends."""

    async def main():
        connection = connected(refusal)
        connection.say(REQUEST)
        for _ in range(3):
            await asyncio.sleep(limits.HEAD_TIMEOUT_S - 1)
            connection.say(b"\r\n" + REQUEST)
        await asyncio.sleep(1)
        assert connection.sent.count(b"HTTP/1.1 401") == 3

    virtual_time.run(main())


@pytest.mark.tries("more than a body after its head")
@pytest.mark.parametrize("more", [b"0\r\na: ", b"0\r\n" + b"a: b\r\n" * 9, b"1;a="])
def test_trailers_and_chunk_extensions_have_the_size_limit_of_a_head(
    more: bytes, tried: Any
) -> None:
    async def main() -> None:
        connection = connected()
        connection.say(POST + more)
        sent = 0
        while not connection.closed and sent < 10 * limits.HEAD_BYTES:
            connection.say(more[3:] * 100)
            sent += len(more[3:]) * 100
        assert connection.closed
        assert sent < 2 * limits.HEAD_BYTES
        tried()

    virtual_time.run(main())


def test_a_slow_response_and_a_slow_body_have_no_time_limit() -> None:
    """Timing out a slow body is left to the code that reads it."""

    async def main() -> None:
        connection = connected()
        for piece in in_pieces(REQUEST + b"a: b\r\n" * (limits.HEADERS - 1) + b"\r\n"):
            connection.say(piece)
            await asyncio.sleep(1)
        await asyncio.sleep(4 * 3600 - limits.IDLE_TIMEOUT_S)
        assert connection.sent.endswith(b"done\r\n0\r\n\r\n")
        connection = connected()
        connection.say(POST)
        for _ in range(100):
            connection.say(b"5\r\nhel")
            await asyncio.sleep(100)
            connection.say(b"lo\r\n")
        connection.say(b"0\r\n\r\n")
        await asyncio.sleep(3 * 3600 + 1)
        assert connection.status == 200
        assert not connection.closed  # As usual, another request may follow.
        connection.say(REQUEST)
        await asyncio.sleep(limits.HEAD_TIMEOUT_S + 1)
        assert connection.closed

    virtual_time.run(main())


@pytest.mark.parametrize("before", [b"", REQUEST + b"\r\n"])
def test_a_websocket_has_no_time_limit(before: bytes) -> None:
    async def main() -> None:
        connection = connected(refusal)
        if before:
            connection.say(before)
        await asyncio.sleep(1)
        connection.say(REQUEST)
        connection.say(b"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        await asyncio.sleep(3600)
        connection.say(b"a message")
        assert connection.protocol.heard.endswith(b"a message")
        assert not connection.closed

    virtual_time.run(main())


@pytest.mark.tries("a body that goes on after the refusal")
def test_a_refused_client_cannot_keep_sending_forever(tried: Any) -> None:
    """It may finish an ordinary body, because otherwise it might not receive the refusal."""

    async def main() -> None:
        for ends in (True, False):
            connection = connected(refusal)
            connection.say(POST)
            for _ in range(10 if ends else 100):
                await asyncio.sleep(1)
                connection.say(b"5\r\nhello\r\n")
            assert connection.status == 401
            if ends:
                connection.say(b"0\r\n\r\n")
                await asyncio.sleep(limits.HEAD_TIMEOUT_S + 1)
            assert connection.closed is not ends
            assert connection.sent.count(b"HTTP/1.1") == 1
            tried()

    virtual_time.run(main())


@pytest.mark.parametrize("after", [b"", b"\0", REQUEST, REQUEST + b"\r\n"])
def test_a_declined_upgrade_keeps_no_connection_open(after: bytes) -> None:
    async def main() -> None:
        connection = connected(refusal)
        connection.say(REQUEST + b"Connection: Upgrade\r\nUpgrade: h2c\r\n\r\n" + after)
        await asyncio.sleep(limits.IDLE_TIMEOUT_S + 1)
        assert connection.closed

    virtual_time.run(main())


def test_a_line_break_before_the_next_head_gives_it_no_more_time() -> None:
    """Some clients send a line break after a body. It must not cut off a slow response either."""

    async def main() -> None:
        for app, ends in ((refusal, True), (long_answer, False)):
            connection = connected(app)
            connection.say(REQUEST + b"\r\n")
            await asyncio.sleep(1)
            connection.say(b"\r\n")
            await asyncio.sleep(1)
            if ends:
                connection.say(REQUEST)
            await asyncio.sleep(limits.HEAD_TIMEOUT_S + 1)
            assert connection.closed is ends

    virtual_time.run(main())
