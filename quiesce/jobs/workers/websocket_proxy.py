"""Forwards a rollout's WebSocket to a tool server that is already running."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from typing import Any

import httpx
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidHandshake, InvalidStatus

from quiesce.participants.gym.protocol.blame import is_tool_unavailable
from quiesce.storage.journal import websocket_calls as calls
from quiesce.util.logs import logger

log = logger("quiesce.job")

SLOW_REPLY_S = 60.0
_SERVER_LOST = (None, calls.GOING_AWAY, calls.RESTART)
# Before release 15, websockets uses no proxy and rejects the option.
_DIRECT: Any = {"proxy": None} if "proxy" in inspect.signature(connect).parameters else {}


async def forward(
    url: httpx.URL, headers: list[tuple[str, str]], scope: Any, receive: Any, send: Any
) -> None:
    """Relay an ASGI WebSocket to `url`.

    It is closed with BAD_GATEWAY if that server is unreachable or shuts down, with TRY_AGAIN_LATER
    if it is busy, and with ABNORMAL if the connection ends without a close frame.
    """
    await receive()
    code, reason = calls.BAD_GATEWAY, f"The WebSocket to {url.netloc.decode()} failed."
    try:
        server = await connect(
            str(url).replace("http", "ws", 1), additional_headers=headers, **_DIRECT,
            subprotocols=scope["subprotocols"] or None, max_size=None, ping_timeout=None,
        )  # fmt: skip
    except (OSError, InvalidHandshake) as error:
        reason += f" {error}"
        if isinstance(error, InvalidStatus) and is_tool_unavailable(error.response.status_code):
            code = calls.TRY_AGAIN_LATER
    else:
        await send({"type": "websocket.accept", "subprotocol": server.subprotocol})
        await _relay(server, receive, send)
        if server.close_code == calls.ABNORMAL:
            code = calls.ABNORMAL
        elif server.close_code not in _SERVER_LOST:
            code, reason = server.close_code or code, server.close_reason or ""
    await send({"type": "websocket.close", "code": code, "reason": reason})


async def _relay(server: ClientConnection, receive: Any, send: Any) -> None:
    """Pass messages both ways until either side closes."""
    replied = asyncio.Event()

    async def to_server() -> None:
        while (event := await receive())["type"] == "websocket.receive":
            replied.clear()
            with contextlib.suppress(ConnectionClosed):
                await server.send(event["text"] if "text" in event else event["bytes"])
            # A remote server shows that it has handled a message only by replying to it.
            try:
                await asyncio.wait_for(replied.wait(), SLOW_REPLY_S)
            except TimeoutError:
                log.warning(
                    "The tool server at %s has not replied to a WebSocket message in %g s. Still "
                    "waiting, because it must reply to every message.",
                    server.remote_address, SLOW_REPLY_S,
                )  # fmt: skip
                await replied.wait()
        await server.close()

    sending = asyncio.create_task(to_server())
    try:
        with contextlib.suppress(ConnectionClosed):
            async for message in server:
                kind = "text" if isinstance(message, str) else "bytes"
                await send({"type": "websocket.send", kind: message})
                replied.set()
    finally:
        sending.cancel()
        await server.close()
