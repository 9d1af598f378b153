"""A resource server's support for MCP over streamable HTTP."""

from __future__ import annotations

import asyncio
import json
from typing import Any

from quiesce.models.apis import sse
from quiesce.servers.http.asgi import App, call_buffered
from quiesce.util.json_values import json_of, mapping
from quiesce.util.logs import logger

log = logger("quiesce.gym.resource")

SESSION_ID = b"mcp-session-id"
_HANDSHAKE = frozenset({"initialize", "notifications/initialized"})
_BODY_HEADERS = frozenset({b"accept", b"content-length", b"content-type"})
_REJECTION = {"code": -32601, "message": "A rollout's client cannot answer requests from a tool."}


def is_handshake(body: bytes) -> bool:
    """Return whether the request is part of MCP's handshake, whose state no codec saves."""
    if b"initialize" not in body:
        return False
    return mapping(json_of(body)).get("method") in _HANDSHAKE


def rejecting_server_requests(app: App) -> App:
    """Wrap an app so that its MCP requests to the client get an error at once.

    A tool may send its client a request while it works (sampling, elicitation, roots). Such
    requests are kept from the agent, because an exchange in the middle of a tool call cannot be
    saved.
    """

    async def wrapper(scope: Any, receive: Any, send: Any) -> None:
        """Serve a request, answering any MCP request to the client with an error."""
        if scope["method"] != "POST" or SESSION_ID not in dict(scope["headers"]):
            await app(scope, receive, send)
            return
        # Such requests arrive in the response, or in the session's separate GET stream.
        opened, done = asyncio.Event(), asyncio.Event()
        listener = asyncio.create_task(_listen(app, scope, opened, done))
        await opened.wait()
        try:
            await app(scope, receive, _RefusingSend(app, scope, send))
        finally:
            done.set()
            await listener

    return wrapper


async def _listen(app: App, scope: Any, opened: asyncio.Event, done: asyncio.Event) -> None:
    """Refuse requests on the session's GET stream until `done`. Set `opened` once it is open."""
    begins = iter([{"type": "http.request", "body": b"", "more_body": False}])

    async def receive() -> Any:
        """Return an empty request body, and then a disconnect once `done` is set."""
        message = next(begins, None)
        if message is None:
            await done.wait()
        return message or {"type": "http.disconnect"}

    async def send(_: Any) -> None:
        """Discard the message, and signal that the stream is open."""
        opened.set()

    listens = {**scope, "method": "GET", "headers": _headers(scope, b"text/event-stream")}
    try:
        await app(listens, receive, _RefusingSend(app, scope, send))
    except Exception:  # an app without such a stream sends no requests there
        log.debug("The app has no separate MCP stream.", exc_info=True)
    finally:
        opened.set()


class _RefusingSend:
    """An ASGI `send` that filters out MCP requests to the client, and responds with an error."""

    def __init__(self, app: App, scope: Any, send: Any) -> None:
        self._app, self._scope, self._send = app, scope, send
        self._events: sse.EventSplitter | None = None

    async def __call__(self, message: Any) -> None:
        if message["type"] == "http.response.start":
            kind = dict(message.get("headers", ())).get(b"content-type", b"")
            self._events = sse.EventSplitter() if kind.startswith(b"text/event-stream") else None
        elif self._events is not None:
            forwarded = [
                e
                for e in self._events.feed(message.get("body", b""))
                if await self._should_forward(e)
            ]
            if not message.get("more_body", False):
                forwarded.append(self._events.rest())
            message = {**message, "body": b"".join(forwarded)}
        await self._send(message)

    async def _should_forward(self, event: bytes) -> bool:
        """Return whether to forward the event. If it is a request, refuse it instead."""
        message = mapping(sse.data_of(event))
        if "method" not in message or "id" not in message:
            return True
        refusal = json.dumps({"jsonrpc": "2.0", "id": message["id"], "error": _REJECTION}).encode()
        headers = _headers(self._scope, b"application/json, text/event-stream")
        headers.append((b"content-type", b"application/json"))
        await call_buffered(self._app, {**self._scope, "headers": headers}, refusal)
        return False


def _headers(scope: Any, accept: bytes) -> list[tuple[bytes, bytes]]:
    """Return the current request's headers, adapted for an extra request with another body."""
    forwarded = [pair for pair in scope["headers"] if pair[0] not in _BODY_HEADERS]
    return [*forwarded, (b"accept", accept)]
