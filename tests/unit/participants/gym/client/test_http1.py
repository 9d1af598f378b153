"""Http1Connection returns any valid HTTP response intact, and otherwise raises an httpx error."""

from __future__ import annotations

import asyncio
import gzip
import socket
import ssl
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import httpx
import pytest
import trustme

from quiesce.participants.gym.client.connections import (
    NEW_CONNECTION,
    ConnectionPool,
    Http1Connection,
    MinimalClient,
)
from tests.gym_support import until
from tests.waiting import hung_up

OK = b"HTTP/1.1 200 OK\r\n"
PLAIN = OK + b"Content-Length: 2\r\n\r\nok"


class Server:
    """A server that sends the given responses in order and then repeats the last one.

    With `hang_up`, it closes the connection after each response.
    """

    def __init__(self, *answers: bytes, hang_up: bool = False) -> None:
        self._answers, self._hang_up = list(answers), hang_up
        self.heard = list[bytes]()
        self.writers = list[asyncio.StreamWriter]()

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        try:
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                self.heard.append(head + await reader.readexactly(len(b"{}")))
                writer.write(self._answers[0])
                self._answers = self._answers[1:] or self._answers
                if self._hang_up:
                    break
        except asyncio.IncompleteReadError:
            pass
        writer.close()


@asynccontextmanager
async def asking(
    server: Server, transport: httpx.AsyncBaseTransport | None = None
) -> AsyncIterator[httpx.AsyncClient]:
    listener = await asyncio.start_server(server.handle, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    through = transport or ConnectionPool()
    async with httpx.AsyncClient(transport=through, base_url=url) as http:
        yield http
    await hung_up(listener, server.writers)


async def test_requests_are_sent_unchanged_and_reuse_the_connection() -> None:
    server = Server(PLAIN)
    async with asking(server) as http:
        for _ in range(3):
            reply = await http.post("/a/b?c=d", content=b"{}", headers={"x-own": "1"})
            assert (reply.status_code, reply.text) == (200, "ok")
    assert len(server.writers) == 1
    assert len(server.heard) == 3
    assert server.heard[0].startswith(b"POST /a/b?c=d HTTP/1.1\r\n")
    assert b"x-own: 1\r\n" in server.heard[0]
    assert server.heard[0].endswith(b"\r\n\r\n{}")


@pytest.mark.parametrize(
    ("answer", "hang_up"),
    [
        (OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\no\r\n1\r\nk\r\n0\r\n\r\n", False),
        (b"HTTP/1.1 103 Early Hints\r\n\r\n" + PLAIN, False),
        (OK + b"Connection: close\r\nContent-Length: 2\r\n\r\nok", True),
        (OK + b"\r\nok", True),  # The body ends when the connection closes.
        (b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok", True),
        (PLAIN, True),  # The server closes the connection without announcing it.
    ],
)
async def test_every_form_of_response_is_received_completely(answer: bytes, hang_up: bool) -> None:
    server, line = Server(answer, hang_up=hang_up), Http1Connection(httpx.create_ssl_context)
    async with asking(server, line) as http:
        for number in (1, 2):
            assert (await http.post("/", content=b"{}")).text == "ok"
            assert len(server.writers) == (number if hang_up else 1)
            await until(lambda: line.is_spent == hang_up)


@pytest.mark.parametrize(
    "answer", [b"", OK, OK + b"Content-Length: 3\r\n\r\nok", b"SSH-2.0-OpenSSH_9.2\r\n\r\n"]
)
async def test_a_truncated_or_invalid_response_raises_and_the_next_request_reconnects(
    answer: bytes,
) -> None:
    server = Server(answer, PLAIN, hang_up=True)
    async with asking(server) as http:
        with pytest.raises(httpx.RequestError):
            await http.post("/", content=b"{}")
        assert (await http.post("/", content=b"{}")).text == "ok"


async def test_a_control_message_requests_identity_encoding_but_still_decodes_gzip() -> None:
    server = Server(OK + b"Content-Encoding: gzip\r\n\r\n" + gzip.compress(b"ok"), hang_up=True)
    caller = MinimalClient(ConnectionPool(), None)
    async with asking(server, caller.transport) as http:
        assert (await caller.request("POST", str(http.base_url), b"{}")).text == "ok"
    assert b"accept-encoding: identity\r\n" in server.heard[0]


async def test_a_request_for_a_new_connection_takes_no_idle_one() -> None:
    server = Server(PLAIN)
    async with asking(server) as http:
        for new in (False, True, False):
            await http.post("/", content=b"{}", extensions={NEW_CONNECTION: new})
    assert len(server.writers) == 2


async def test_an_unreachable_server_raises_a_connect_error_with_a_message() -> None:
    async with asking(Server(PLAIN)) as http:
        url = http.base_url
    async with httpx.AsyncClient(transport=ConnectionPool()) as http:
        with pytest.raises(httpx.ConnectError, match=r"\w"):
            await http.post(url, content=b"{}")


async def test_a_tls_request_is_sent_only_to_a_trusted_server() -> None:
    authority, ours, theirs = trustme.CA(), _tls(ssl.Purpose.SERVER_AUTH), _tls()
    authority.issue_cert("127.0.0.1").configure_cert(theirs)
    authority.configure_trust(ours)
    server = Server(PLAIN)
    listener = await asyncio.start_server(server.handle, "127.0.0.1", 0, ssl=theirs)
    url = f"https://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    async with httpx.AsyncClient(transport=Http1Connection(lambda: ours)) as http:
        assert (await http.post(url, content=b"{}")).text == "ok"
    async with httpx.AsyncClient(transport=Http1Connection(httpx.create_ssl_context)) as http:
        with pytest.raises(httpx.ConnectError, match="certificate verify failed"):
            await http.post(url, content=b"{}")
    assert len(server.heard) == 1
    listener.close()


Script = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


def sending(*chunks: bytes, then: str = "wait") -> Script:
    """Return a server that reads only the request's head before it sends these chunks."""

    async def script(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        for chunk in chunks:
            writer.write(chunk)
            await writer.drain()
        if then == "reset":
            linger = struct.pack("ii", 1, 0)
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        if then != "wait":
            writer.close()

    return script


async def outcome(transport: httpx.AsyncBaseTransport, script: Script, **request: Any) -> Any:
    writers = list[asyncio.StreamWriter]()

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        with suppress(asyncio.IncompleteReadError):
            await script(reader, writer)

    listener = await asyncio.start_server(handle, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    try:
        async with httpx.AsyncClient(transport=transport, timeout=None) as http:
            reply = await http.post(url, **request)
        return reply.status_code, reply.reason_phrase, reply.headers.raw, reply.content
    except httpx.TransportError as error:
        return type(error)
    finally:
        listener.close()
        for writer in writers:
            writer.transport.abort()


SHORT_READ, SHORT_WRITE = httpx.Timeout(None, read=0.05), httpx.Timeout(None, write=0.05)
CHUNKED, MEGABYTE = OK + b"Transfer-Encoding: chunked\r\n\r\n", b"x" * (1 << 20)
CASES = {
    "headers": (sending(OK + b"A: 1\r\na: \xe9\r\nContent-Length: 0\r\n\r\n"), {}),
    "long body": (sending(OK + b"\r\n", *[MEGABYTE] * 8, then="close"), {}),
    "silence": (sending(), {"timeout": SHORT_READ}),
    "silence in the body": (sending(CHUNKED), {"timeout": SHORT_READ}),
    "unread request": (sending(), {"content": 32 * MEGABYTE, "timeout": SHORT_WRITE}),
    "closed": (sending(then="close"), {}),
    "closed in the body": (sending(CHUNKED + b"5\r\nok", then="close"), {}),
    "reset": (sending(then="reset"), {}),
    "reset in a body without a length": (sending(OK + b"\r\nok", then="reset"), {}),
    "long body with a length": (
        sending(OK + b"Content-Length: 8388608\r\n\r\n", *[MEGABYTE] * 8),
        {},
    ),
    "silence in a body with a length": (sending(PLAIN[:-1]), {"timeout": SHORT_READ}),
    "closed in a body with a length": (sending(PLAIN[:-1], then="close"), {}),
    "length without a body": (sending(PLAIN[:-2].replace(b"200", b"304")), {}),
    "illegal header": (sending(PLAIN), {"headers": {"a": "b\nc"}}),
}


@pytest.mark.parametrize("case", CASES)
async def test_responses_and_errors_match_the_default_httpx_transport(case: str) -> None:
    script, request = CASES[case]
    expected = await outcome(httpx.AsyncHTTPTransport(), script, **request)
    assert await outcome(ConnectionPool(), script, **request) == expected


async def test_a_response_that_is_closed_early_does_not_reach_the_next_request() -> None:
    server = Server(CHUNKED + b"2\r\nno\r\n", PLAIN)
    async with asking(server) as http:
        async with http.stream("POST", "/", content=b"{}") as reply:
            assert reply.status_code == 200
        assert (await http.post("/", content=b"{}")).text == "ok"
    assert len(server.writers) == 2


async def test_bytes_after_a_response_are_not_taken_for_the_next_one() -> None:
    server = Server(PLAIN + PLAIN.replace(b"\nok", b"\nno"), PLAIN)
    async with asking(server) as http:
        assert [(await http.post("/", content=b"{}")).text for _ in range(2)] == ["ok", "ok"]


def _tls(purpose: ssl.Purpose = ssl.Purpose.CLIENT_AUTH) -> ssl.SSLContext:
    return ssl.create_default_context(purpose)
