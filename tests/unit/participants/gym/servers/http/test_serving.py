"""Serving an ASGI app in the background."""

import asyncio

import httpx
import pytest

from quiesce.participants.gym.servers.http import listening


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
