"""Serving an ASGI app in the background."""

import asyncio
import random

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import Response

from quiesce.participants.gym.client.connections import ConnectionPool, complete_request
from quiesce.servers.http import listening
from quiesce.servers.http.asgi import read_body


@pytest.mark.parametrize("size", [1, 100_000, 3_000_000])
@pytest.mark.parametrize("transport", [ConnectionPool, httpx.AsyncHTTPTransport])
async def test_a_body_that_is_sent_in_pieces_arrives_intact(size, transport):
    data = random.Random(size).randbytes(size)

    async def echo(scope, receive, send):
        await Response(await read_body(Request(scope, receive), 2 * size + 1))(scope, receive, send)

    async with listening.serving(echo, 0) as url, transport() as sender:
        for _ in range(2):
            request = complete_request("POST", httpx.URL(url), [], [memoryview(data), b"!"], {})
            response = await sender.handle_async_request(request)
            assert await response.aread() == request.content == data + b"!"


@pytest.mark.parametrize("length", [0, 100], ids=["unanswered", "half sent"])
async def test_a_silent_peer_does_not_block_the_servers_shutdown(length, monkeypatch):
    monkeypatch.setattr(listening, "SHUTDOWN_S", 0.05)
    arrived = asyncio.Event()

    async def app(_scope, receive, _send):
        arrived.set()
        while (await receive())["type"] != "http.disconnect":
            pass

    async with listening.serving(app, 0) as url:
        reader, writer = await asyncio.open_connection("127.0.0.1", httpx.URL(url).port)
        writer.write(b"POST / HTTP/1.1\r\nhost: localhost\r\ncontent-length: %d\r\n\r\n" % length)
        await arrived.wait()
    assert await reader.read() == b""
    writer.close()
