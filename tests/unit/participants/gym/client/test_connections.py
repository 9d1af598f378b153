"""ConnectionPool reuses connections, takes each back once, and closes those that are not needed.

A request does not scan the other connections.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import pytest

from quiesce.participants.gym.client import connections
from quiesce.participants.gym.client.connections import ConnectionPool, Http1Connection
from tests.gym_support import run, until
from tests.waiting import hung_up

REPLY = b"HTTP/1.1 200 OK\r\nSet-Cookie: a=b\r\nContent-Length: 2\r\n\r\nok"


class Server:
    """A server that counts its connections and responds only while `go_on` is set."""

    def __init__(self) -> None:
        self.open = 0
        self.writers = list[asyncio.StreamWriter]()
        self.go_on = asyncio.Event()
        self.go_on.set()

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        self.open += 1
        try:
            while await reader.readuntil(b"\r\n\r\n"):
                await self.go_on.wait()
                writer.write(REPLY)
        except asyncio.IncompleteReadError:
            pass
        self.open -= 1
        writer.close()


@asynccontextmanager
async def serving() -> AsyncIterator[tuple[Server, str]]:
    server = Server()
    listener = await asyncio.start_server(server.handle, "127.0.0.1", 0)
    port = listener.sockets[0].getsockname()[1]
    yield server, f"http://127.0.0.1:{port}"
    await hung_up(listener, server.writers)


async def at_once(http: httpx.AsyncClient, url: str, server: Server, count: int) -> None:
    """Send `count` requests, and hold back every response until all connections are open."""
    server.go_on.clear()
    calls = [asyncio.create_task(http.get(url)) for _ in range(count)]
    await until(lambda: server.open == count)
    server.go_on.set()
    assert {(await call).text for call in calls} == {"ok"}


def test_a_request_does_not_scan_the_other_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    looks = list[object]()
    real = connections._Protocol.is_reusable

    def seen(self: connections._Protocol) -> bool:
        looks.append(self)
        return real(self)

    async def looks_beside(count: int) -> int:
        async with (
            serving() as (server, url),
            httpx.AsyncClient(transport=ConnectionPool()) as http,
        ):
            await at_once(http, url, server, count)
            looks.clear()
            await http.get(url)
            assert len(server.writers) == count
            return len(looks)

    monkeypatch.setattr(connections._Protocol, "is_reusable", seen)
    assert run(lambda: looks_beside(20)) == run(lambda: looks_beside(1)) == 1


async def test_connections_use_tcp_keepalive_to_detect_a_dead_machine() -> None:
    """A dead machine closes no connections and a run may take hours, so only probes detect it."""
    async with serving() as (_, url), httpx.AsyncClient(transport=ConnectionPool()) as http:
        await http.get(url)
        [[(_, connection)]] = http._transport._idle.values()
        sock = connection._protocol.transport.get_extra_info("socket")
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) <= 60


async def test_idle_connections_beyond_the_limit_are_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connections, "MAX_IDLE", 2)
    async with serving() as (server, url), httpx.AsyncClient(transport=ConnectionPool()) as http:
        await at_once(http, url, server, 5)
        await until(lambda: server.open == 2)
        await at_once(http, url, server, 2)
        assert len(server.writers) == 5
    await until(lambda: server.open == 0)  # Closing the client closes the rest.


async def test_concurrent_requests_succeed_while_expired_connections_are_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a pause, every connection has expired and all callers resume at the same instant."""
    async with serving() as (server, url), httpx.AsyncClient(transport=ConnectionPool()) as http:
        await at_once(http, url, server, 5)
        monkeypatch.setattr(connections, "MAX_IDLE_S", -1.0)
        replies = await asyncio.gather(*(http.get(url) for _ in range(20)))
        assert {reply.text for reply in replies} == {"ok"}


async def test_a_cancelled_call_closes_its_connection() -> None:
    async with serving() as (server, url), httpx.AsyncClient(transport=ConnectionPool()) as http:
        server.go_on.clear()
        call = asyncio.create_task(http.get(url))
        await until(lambda: server.open > 0)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        server.go_on.set()
        await until(lambda: server.open == 0)
        assert (await http.get(url)).text == "ok"
        assert len(server.writers) == 2


async def test_a_call_that_outlives_its_client_leaves_no_connection() -> None:
    async with serving() as (server, url):
        server.go_on.clear()
        async with httpx.AsyncClient(transport=ConnectionPool()) as http:
            call = asyncio.create_task(http.get(url))
            await until(lambda: server.open > 0)
        server.go_on.set()
        assert (await call).text == "ok"
        await until(lambda: server.open == 0)


async def test_a_cancellation_while_closing_a_response_leaks_no_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class CutOff(httpx.AsyncByteStream):
        async def __aiter__(self) -> AsyncIterator[bytes]:
            yield b"ok"

        async def aclose(self) -> None:
            raise asyncio.CancelledError

    real = Http1Connection.handle_async_request

    async def cut_off(self: Http1Connection, request: httpx.Request) -> httpx.Response:
        await real(self, request)
        return httpx.Response(200, stream=CutOff())

    monkeypatch.setattr(Http1Connection, "handle_async_request", cut_off)
    async with serving() as (server, url), httpx.AsyncClient(transport=ConnectionPool()) as http:
        with pytest.raises(asyncio.CancelledError):
            await http.get(url)
        await until(lambda: server.open == 0)


async def test_a_url_may_be_a_unix_socket(tmp_path: Path) -> None:
    server, path = Server(), str(tmp_path / "tools")
    listener = await asyncio.start_unix_server(server.handle, path)
    transport = ConnectionPool(sockets={"http://tools": path})
    async with httpx.AsyncClient(transport=transport) as http:
        assert (await http.get("http://tools/call")).text == "ok"
    await hung_up(listener, server.writers)


@pytest.mark.parametrize(("keep_idle", "opened"), [(False, 2), (True, 1)])
async def test_an_old_connection_is_reused_only_with_keep_idle(
    monkeypatch: pytest.MonkeyPatch, keep_idle: bool, opened: int
) -> None:
    transport = ConnectionPool(keep_idle=keep_idle)
    async with serving() as (server, url), httpx.AsyncClient(transport=transport) as http:
        await http.get(url)
        monkeypatch.setattr(connections, "MAX_IDLE_S", -1.0)
        await http.get(url)
        assert len(server.writers) == opened
