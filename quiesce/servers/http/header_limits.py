"""Limits the size and duration of a request's head (its request line and headers).

uvicorn waits forever for the rest of a head, and before 1.0 it accepts one of any size. At that
point the caller has not been authenticated.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Callable
from http import HTTPStatus
from itertools import chain
from typing import Any, Literal

import httptools
import uvicorn
from starlette.responses import Response
from uvicorn.protocols.http.auto import AutoHTTPProtocol

from quiesce.participants.gym.protocol import wire
from quiesce.servers.http import limits
from quiesce.servers.http.asgi import App, json_response

LONG_READ_BYTES = limits.MIB  # Each read of a long body takes several passes of the event loop.


def configuration(app: Any, **more: Any) -> uvicorn.Config:
    """Return the uvicorn configuration for our servers. `more` adds or overrides options."""
    defaults: dict[str, Any] = {
        "http": LimitedProtocol,
        "log_config": None,  # Applying one would close every log file that the user has opened.
        "log_level": "warning",
        "access_log": False,
        "timeout_keep_alive": limits.IDLE_TIMEOUT_S,
    }
    return uvicorn.Config(app, **(defaults | more))


def _refusal(status: int, code: str, detail: str) -> Response:
    """Return a JSON error response that also closes the connection."""
    response = json_response({"error": {"code": code, "detail": detail}}, status)
    response.headers["connection"] = "close"
    return response


_TOO_LARGE = _refusal(
    431,
    wire.TOO_LARGE,
    f"the request line and headers may have at most {limits.HEAD_BYTES} bytes and "
    f"{limits.HEADERS} headers",
)
_TOO_SLOW = _refusal(
    408,
    wire.BAD_REQUEST,
    f"the request line and headers did not arrive within {limits.HEAD_TIMEOUT_S:g} s",
)


class LimitedProtocol(asyncio.Protocol):
    """Passes a connection on to a protocol of uvicorn, and closes it if it exceeds a limit.

    uvicorn does not tell which part of a request is arriving, so a parser of our own follows the
    same bytes. The `on_` methods are its callbacks.
    """

    _transport: Any

    def __init__(
        self,
        *,
        config: uvicorn.Config,
        inner: Callable[..., asyncio.Protocol] = AutoHTTPProtocol,
        **named: Any,
    ) -> None:
        self._app: App = config.loaded_app
        config = copy.copy(config)
        config.loaded_app = self._serve
        self._inner = inner(config=config, **named)
        self._parser = httptools.HttpRequestParser(self)
        self._parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as in uvicorn
        self._part: Literal["head", "body"] | None = None  # what is arriving
        self._requests_begun = 0
        self._requests_in_app = 0
        self._buffered_bytes = 0  # bytes that the parser has buffered until it gets more
        self._timer: asyncio.TimerHandle | None = None
        self._timed: object = None  # what the timer was set for

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._inner.connection_made(transport)
        self._set_timer()

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_timer()
        self._inner.connection_lost(exc)
        del self._inner, self._parser  # Both refer back to this object.

    def eof_received(self) -> bool | None:
        return self._inner.eof_received()

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()

    def data_received(self, data: bytes) -> None:
        """Pass the data on, and reject the request if its head has grown too large."""
        if self._part == "body" and len(data) == getattr(self._transport, "max_size", 0):
            self._transport.max_size = LONG_READ_BYTES
        self._buffered_bytes += len(data)
        is_valid = self._parse(data)
        is_too_large = self._buffered_bytes > limits.HEAD_BYTES
        # uvicorn reports malformed data. Since 1.0 it would report a large head as malformed too.
        if not (is_valid and is_too_large):
            self._inner.data_received(data)
        if is_too_large and self._is_open():
            self._refuse(_TOO_LARGE)
        self._set_timer()

    def _parse(self, data: bytes) -> bool:
        """Feed the data to our parser, and return whether it is valid HTTP."""
        rest = memoryview(data)
        while rest:
            try:
                self._parser.feed_data(rest)
                break
            except httptools.HttpParserUpgrade as upgrade:  # uvicorn may decline it
                rest = rest[upgrade.args[0] :]
            except httptools.HttpParserError:
                return False
        return True

    def on_message_begin(self) -> None:
        self._requests_begun += 1
        self._part = "head"

    def on_headers_complete(self) -> None:
        self._buffered_bytes = 0
        self._part = "body"

    def on_body(self, _body: bytes) -> None:
        self._buffered_bytes = 0

    def on_message_complete(self) -> None:
        self._buffered_bytes = 0
        self._part = None

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        """Run the app, unless a head that has arrived in full is too large."""
        app = _TOO_LARGE if scope["type"] == "http" and _is_too_large(scope) else self._app
        self._requests_in_app += 1
        self._set_timer()
        try:
            await app(scope, receive, send)
        finally:
            self._requests_in_app -= 1
            self._set_timer()

    def _is_open(self) -> bool:
        """Return whether the connection is neither closed nor taken over by a WebSocket."""
        return not self._transport.is_closing() and self._transport.get_protocol() is self

    def _set_timer(self) -> None:
        """Start the timer once for each part of a request. More bytes do not extend it."""
        timeout_s = self._timeout_s()
        timed = self._requests_begun, self._part, timeout_s
        if timed != self._timed:
            self._cancel_timer()
            self._timed = timed
            if timeout_s is not None:
                self._timer = asyncio.get_running_loop().call_later(timeout_s, self._on_timeout)

    def _timeout_s(self) -> float | None:
        """Return the client's time limit for what it has to send next, or None for no limit."""
        if not self._is_open():
            return None
        if self._part == "head":
            return limits.HEAD_TIMEOUT_S
        if self._requests_in_app:
            return None
        # After an early response the client may finish its body, because many only start to read
        # then. uvicorn's own idle timer is not enough, because any byte cancels it.
        return limits.HEAD_TIMEOUT_S if self._part == "body" else limits.IDLE_TIMEOUT_S

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_timeout(self) -> None:
        """Close the connection after a timeout, with a 408 if a head was incomplete."""
        if self._part == "head":
            self._refuse(_TOO_SLOW)
        else:  # there was no request, or all have had their response
            self._transport.close()

    def _refuse(self, response: Response) -> None:
        """Send this error, unless another response is in progress, and close the connection."""
        self._cancel_timer()
        if not self._requests_in_app:
            self._transport.write(_as_sent(response))
        self._transport.close()


def _is_too_large(scope: Any) -> bool:
    headers = scope["headers"]
    size = sum(map(len, chain((scope["raw_path"], scope["query_string"]), *headers)))
    return len(headers) > limits.HEADERS or size > limits.HEAD_BYTES


def _as_sent(response: Response) -> bytes:
    """Serialize the response as HTTP/1.1 bytes."""
    line = f"HTTP/1.1 {response.status_code} {HTTPStatus(response.status_code).phrase}".encode()
    headers = (name + b": " + value for name, value in response.raw_headers)
    return b"\r\n".join([line, *headers, b"", bytes(response.body)])
