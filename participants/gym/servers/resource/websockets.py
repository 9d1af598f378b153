"""Serves an app's WebSockets to rollouts, as HTTP calls that a request log can replay (W70)."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from quiesce.fsm.ports.logs import logger
from quiesce.participants.gym.protocol import ends
from quiesce.participants.gym.servers.http.asgi import App, log_raised
from quiesce.participants.replay.context import SESSION_IN_POOLS
from quiesce.participants.rollouts import websocket_calls as calls
from quiesce.participants.rollouts.websocket_calls import (
    Closure,
    Frame,
    SocketExchange,
    SocketOperation,
)

log = logger("quiesce.gym.resource")

# An app that streams may never read again, so an exchange ends this long after its first message.
STREAM_TIMEOUT_S = 10.0
CLOSE_TIMEOUT_S = 10.0  # after a disconnect, until the app's handler is cancelled


class _AppConnection:
    """One WebSocket connection to an ASGI app in this process."""

    def __init__(self, app: App, scope: dict[str, Any], number: int) -> None:
        self._incoming = asyncio.Queue[dict[str, Any]]()
        self._state = SocketExchange(number, rejected=True)
        self._idle = asyncio.Event()  # clear while the app handles an operation
        self._timer: asyncio.TimerHandle | None = None
        self.is_reply_due = True  # the app has sent nothing since the last open, send or poll
        self._incoming.put_nowait({"type": "websocket.connect"})
        self.task = asyncio.create_task(self._run(app, scope))

    def deliver(self, event: dict[str, Any]) -> None:
        if not self.task.done():
            self._idle.clear()
            self._incoming.put_nowait(event)

    def disconnect(self, closure: Closure) -> None:
        self._state.closure = self._state.closure or closure
        if not self.task.done():
            self.deliver({"type": "websocket.disconnect", **msgspec.structs.asdict(closure)})
            asyncio.get_running_loop().call_later(CLOSE_TIMEOUT_S, self.task.cancel)

    async def exchange(self) -> SocketExchange:
        """Wait until the app reads again or ends, and return what it has sent."""
        await self._idle.wait()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        exchange, self._state = self._state, msgspec.structs.replace(self._state, frames=[])
        return exchange

    async def _run(self, app: App, scope: dict[str, Any]) -> None:
        SESSION_IN_POOLS.set(True)
        closure = Closure()
        try:
            await app(scope, self._receive, self._send)
        except Exception as error:  # noqa: BLE001  an app may raise anything
            if self._state.closure is None:  # many handlers let a disconnect propagate
                log_raised(log, "the app's WebSocket", error)
            closure = Closure(calls.INTERNAL_ERROR)
        finally:
            self._state.closure = self._state.closure or closure
            self._idle.set()

    async def _receive(self) -> dict[str, Any]:
        if self._incoming.empty():
            self._idle.set()
        return await self._incoming.get()

    async def _send(self, event: dict[str, Any]) -> None:
        state = self._state
        if event["type"] == "websocket.accept":
            state.rejected, state.subprotocol = False, event.get("subprotocol")
        elif state.closure is not None:
            return
        elif event["type"] == "websocket.close":
            state.closure = Closure(event.get("code", calls.NORMAL), event.get("reason") or "")
        else:
            state.frames.append(Frame(event.get("text"), event.get("bytes")))
            self.is_reply_due = False
            if self._idle.is_set():
                state.unprompted = True
            elif self._timer is None:
                loop = asyncio.get_running_loop()
                self._timer = loop.call_later(STREAM_TIMEOUT_S, self._idle.set)


class WebSocketBridge:
    """Holds the WebSocket connections of each rollout's session."""

    def __init__(self) -> None:
        self._connections: dict[str, list[_AppConnection]] = {}
        self._closing: set[asyncio.Task[None]] = set()

    def drop(self, rollout_id: str) -> None:
        """Disconnect the rollout's connections, so that the app frees their state."""
        for connection in self._connections.pop(rollout_id, ()):
            connection.disconnect(Closure(calls.GOING_AWAY))
            self._closing.add(connection.task)
            connection.task.add_done_callback(self._closing.discard)

    async def respond(self, app: App, rollout_id: str, request: Request) -> Response:
        """Apply the request's operation to the app, and respond with what the app sent."""
        connections = self._connections.setdefault(rollout_id, [])
        try:
            operation = msgspec.json.decode(await request.body(), type=SocketOperation)
            connection = None if operation.action == "open" else connections[operation.connection]
        except (ValueError, IndexError):
            return Response("This is not an operation on an open WebSocket.", 400)
        if connection is None:
            if self._closing:  # the app may limit how many sessions it has at once
                await asyncio.wait(self._closing, timeout=CLOSE_TIMEOUT_S)
            connection = _AppConnection(app, _handshake(request, operation), len(connections))
            connections.append(connection)
        elif (frame := operation.frame) is not None:
            data = {"bytes": frame.binary} if frame.text is None else {"text": frame.text}
            connection.deliver({"type": "websocket.receive", **data})
        elif operation.closure is not None:
            connection.disconnect(operation.closure)
        if operation.action != "close":
            connection.is_reply_due = True
        exchange = await connection.exchange()
        closure = exchange.closure or Closure()
        if closure.code == calls.ABNORMAL and not connection.is_reply_due:
            # A handler that returned looks like a server that died. So the loop never sees this
            # closure, and gets an outage if it needs anything more than the replies that it has.
            exchange.closure = operation.closure
        elif closure.code in (calls.ABNORMAL, calls.BAD_GATEWAY):
            return Response(closure.reason, 502, {ends.HEADER: ends.TOOL_SERVER})
        return Response(msgspec.json.encode(exchange), media_type=calls.CONTENT_TYPE)


def _handshake(request: Request, operation: SocketOperation) -> dict[str, Any]:
    """Return the ASGI scope of the WebSocket that this request opens."""
    scope = {name: value for name, value in request.scope.items() if name != "method"}
    return scope | {
        "type": "websocket",
        "scheme": "wss" if scope.get("scheme") == "https" else "ws",
        "path": scope["path"].removesuffix(calls.SUFFIX),
        "raw_path": scope["raw_path"].removesuffix(calls.SUFFIX.encode()),
        "headers": [pair for pair in scope["headers"] if not pair[0].startswith(b"content-")],
        "subprotocols": operation.subprotocols,
        "extensions": {},
    }
