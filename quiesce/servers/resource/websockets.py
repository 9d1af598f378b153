"""Serves an app's WebSockets to rollouts, as HTTP calls that a request log can replay."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from quiesce.participants.gym.protocol import blame, ends, wire
from quiesce.replay.context import SESSION_IN_POOLS
from quiesce.servers.http.asgi import App, log_raised
from quiesce.servers.resource.request_log import (
    NOT_ADMITTED,
    is_replaying,
    mark_clock_and_random,
)
from quiesce.storage.journal import websocket_calls as calls
from quiesce.storage.journal.websocket_calls import (
    Closure,
    Frame,
    SocketExchange,
    SocketOperation,
)
from quiesce.util.json_values import json_of, mapping
from quiesce.util.logs import logger

log = logger("quiesce.gym.resource")

# An app that streams may never read again, so an exchange ends this long after its first message.
STREAM_TIMEOUT_S = 10.0
CLOSE_TIMEOUT_S = 10.0  # after a disconnect, until the app's handler is cancelled
# How often a rollout is refused, while the app answers no other, until the job stops. Tries are
# about 2 s apart, and unlike seconds they leave out pauses.
MAX_REFUSALS = 450
MAX_FAILED_STARTS = 30  # the same, if the app has no session and cannot construct one
_LOST = (calls.ABNORMAL, calls.BAD_GATEWAY, calls.RESTART, calls.TRY_AGAIN_LATER)


class _AppConnection:
    """One WebSocket connection to an ASGI app in this process.

    Attributes:
        has_begun: Whether a message has passed in either direction, other than a refusal.
        is_refused: Whether the app has refused it after the loop saw it open.
    """

    def __init__(self, app: App, scope: dict[str, Any], number: int) -> None:
        self.has_begun = False
        self.is_refused = False
        self._scope = scope
        self._go_back_to_open = mark_clock_and_random()
        self._incoming = asyncio.Queue[dict[str, Any]]()
        self._state = SocketExchange(number, rejected=True)
        self._idle = asyncio.Event()  # clear while the app handles an operation
        self._timer: asyncio.TimerHandle | None = None
        self.is_reply_due = True  # the app has sent nothing since the last open, send or poll
        self._incoming.put_nowait({"type": "websocket.connect"})
        self.task = asyncio.create_task(self._run(app, dict(scope)))

    async def reopened(self, app: App) -> _AppConnection:
        """Connect again with the first try's random numbers, because a replay connects once."""
        go_back = mark_clock_and_random()
        self._go_back_to_open()
        connection = _AppConnection(app, self._scope, self._state.connection)
        try:
            await connection._idle.wait()
        except asyncio.CancelledError:
            connection.disconnect(Closure(calls.GOING_AWAY))
            raise
        go_back()
        return connection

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
        elif blame.is_tool_unavailable(event.get("status", 0)):
            reason = f"The handshake got status {event['status']}."
            state.closure = Closure(calls.TRY_AGAIN_LATER, reason)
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
        self._refusals = Counter[str]()  # by rollout, since the app last answered a message
        self._has_warned_of_wait = False
        self._errors = 0

    def drop(self, rollout_id: str) -> None:
        """Disconnect the rollout's connections, so that the app frees their state."""
        self._refusals.pop(rollout_id, None)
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
        is_closing = operation.action == "close"
        has_begun = connection is not None and connection.has_begun
        go_back = None if has_begun else mark_clock_and_random()
        if connection is not None and connection.is_refused:
            connection = await connection.reopened(app)
            connections[operation.connection] = connection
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
        if not is_closing:
            connection.is_reply_due = True
        exchange = await connection.exchange()
        if go_back is not None and not is_closing and (words := _refusal_in(exchange)):
            connection.is_refused = True
            connection.disconnect(Closure(calls.GOING_AWAY))
            await asyncio.wait([connection.task], timeout=CLOSE_TIMEOUT_S)
            if operation.action == "open":
                connections.pop()
            go_back()
            return self._refuse(rollout_id, exchange, words)
        if exchange.frames or operation.frame is not None:
            connection.has_begun = True
            self._refusals.clear()
        return self._response_for(rollout_id, connection, operation, exchange)

    def _response_for(
        self,
        rollout_id: str,
        connection: _AppConnection,
        operation: SocketOperation,
        exchange: SocketExchange,
    ) -> Response:
        """Respond with the exchange, or with an outage if the app has lost the session."""
        closure = exchange.closure or Closure()
        code, words = _error_in(exchange)
        is_lost = code == "SESSION_ERROR"
        has_raised = closure.code == calls.INTERNAL_ERROR or code == "EXECUTION_ERROR"
        if has_raised and operation.action != "close":
            self._report_error(rollout_id, words or closure.reason)
        if closure.code == calls.ABNORMAL and not connection.is_reply_due and not is_lost:
            # A handler that returned looks like a server that died. So the loop never sees this
            # closure, and gets an outage if it needs anything more than the replies that it has.
            exchange.closure = operation.closure
        elif closure != operation.closure and (is_lost or closure.code in _LOST):
            return Response(words or closure.reason, 502, {ends.HEADER: ends.TOOL_SERVER})
        return Response(msgspec.json.encode(exchange), media_type=calls.CONTENT_TYPE)

    def _refuse(self, rollout_id: str, exchange: SocketExchange, words: str) -> Response:
        """Tell the rollout to try later, or that the app needs a repair."""
        self._refusals[rollout_id] += 1
        tries = self._refusals[rollout_id]
        is_broken = (
            tries >= MAX_FAILED_STARTS
            and _error_in(exchange)[0] == "FACTORY_ERROR"
            and all(it.task.done() for each in self._connections.values() for it in each)
        )
        if is_broken or tries >= MAX_REFUSALS:
            del self._refusals[rollout_id]
            detail = f"It has refused {tries} connections, and served no other rollout: {words}"
            return Response(detail, 503, {NOT_ADMITTED: wire.NEEDS_REPAIR})
        if not self._has_warned_of_wait:
            self._has_warned_of_wait = True
            log.warning("Rollouts wait for an environment that refuses new sessions: %s", words)
        return Response(words, 503, {NOT_ADMITTED: wire.NO_CAPACITY})

    def _report_error(self, rollout_id: str, words: str) -> None:
        """Log an error that the agent's own action may have caused, like a tool's 500."""
        if is_replaying():
            return
        self._errors += 1
        if self._errors.bit_count() == 1:
            log.warning(
                "An environment failed on a message of %s (%d such errors so far). The agent gets "
                "the error, and its result counts. If the agent is not at fault, raise Outage.",
                rollout_id,
                self._errors,
            )
        log.debug("%s: the environment's error is %r", rollout_id, words)


def _error_in(exchange: SocketExchange) -> tuple[str, str]:
    """Return the code and description of an error in OpenEnv's format, or two empty strings."""
    text = (exchange.frames[-1].text or "") if exchange.frames else ""
    message = mapping(json_of(text.encode())) if '"error"' in text else {}
    data = mapping(message.get("data"))
    if message.get("type") != "error" or "code" not in data:
        return "", ""
    return str(data["code"]), f"{data.get('message', '')!s:.500} ({data['code']})"


def _refusal_in(exchange: SocketExchange) -> str:
    """Return the words with which the app tells its client to try later, or "" if it does not."""
    code, words = _error_in(exchange)
    # Only the code counts, because the words may quote the agent's action.
    if code and blame.blame_for(200, code) == blame.TRY_LATER:
        return words
    closure = exchange.closure or Closure()
    if closure.code == calls.TRY_AGAIN_LATER:
        return closure.reason or f"close code {closure.code}"
    return ""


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
        "extensions": {"websocket.http.response": {}},
    }
