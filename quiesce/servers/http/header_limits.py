"""Limits the size and duration of a request's head (its request line and headers).

uvicorn's parsers accept heads of any size and wait forever for the rest of one, and at that point
the caller has not been authenticated.
"""

from __future__ import annotations

import asyncio
from http import HTTPStatus
from itertools import chain
from typing import Any, Literal

import h11
import uvicorn
from starlette.responses import Response
from uvicorn.protocols.http.h11_impl import H11Protocol

from quiesce.participants.gym.protocol import wire
from quiesce.servers.http import limits
from quiesce.servers.http.asgi import App, json_response

LONG_READ_BYTES = limits.MIB  # Each read of a long body takes several passes of the event loop.
LONG_PIECE_BYTES = 1 << 16  # At this size, uvicorn stops reading until the app has the piece.


def configuration(app: Any, **more: Any) -> uvicorn.Config:
    """Return the uvicorn configuration for our servers. `more` adds or overrides options."""
    defaults: dict[str, Any] = {
        "http": PROTOCOL,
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


class _Limited(asyncio.Protocol):
    """A mixin that enforces the limits in a uvicorn protocol, whose parser reports its progress.

    An ordinary request arrives in one piece, and needs no timer.
    """

    transport: Any
    cycle: Any  # the newest request whose head is complete
    scope: Any
    headers: Any
    connections: Any  # the server's connections; after an upgrade, a WebSocket replaces this one

    def __init_subclass__(cls) -> None:
        """Raise ImportError if this release of uvicorn lacks a method that is overridden."""
        for name in vars(cls):
            if not (name.startswith("__") or hasattr(super(), name)):
                why = f"Its HTTP protocols have no {name}, so request limits cannot be enforced."
                raise ImportError(f"Install an older uvicorn than {uvicorn.__version__}. {why}")

    def __init__(self, *args: Any, **named: Any) -> None:
        # the part of the request that is arriving
        self._part: Literal["head", "body"] | None = None
        self._buffered_bytes = 0  # bytes that the parser has buffered until it gets more
        self._timer: asyncio.TimerHandle | None = None
        self._timed: object = None  # what the timer was set for
        super().__init__(*args, **named)

    @property
    def app(self) -> App:
        """The app, or a refusal if the head is too large. uvicorn reads this after each head."""
        fits = len(self.headers) <= limits.HEADERS and (
            self._buffered_bytes <= limits.HEAD_BYTES or self._size() <= limits.HEAD_BYTES
        )
        return self._app if fits else _TOO_LARGE

    @app.setter
    def app(self, app: App) -> None:
        self._app = app

    def _size(self) -> int:
        """Return the size of the head alone, which may have arrived together with more data."""
        target = self.scope["raw_path"] + self.scope["query_string"]
        return len(target) + sum(map(len, chain.from_iterable(self.headers)))

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self._set_timer()  # for the first request

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_timer()
        super().connection_lost(exc)

    def data_received(self, data: Any) -> None:
        """Parse the data, and reject the request if its head has grown too large."""
        self._buffered_bytes += len(data)
        if self._part == "body" and len(data) == getattr(self.transport, "max_size", 0):
            self.transport.max_size = LONG_READ_BYTES
        super().data_received(data)
        if self._buffered_bytes > limits.HEAD_BYTES and not self.transport.is_closing():
            self._refuse(_TOO_LARGE)
        self._set_timer()  # uvicorn cancels its own timer whenever a byte arrives

    def _set_timer(self) -> None:
        """Start the timer once for each part of a request. More bytes do not extend it."""
        timeout_s = self._timeout_s()
        timed = self.cycle, self._part, timeout_s
        if timed != self._timed:
            self._cancel_timer()
            self._timed = timed
            if timeout_s is not None:
                self._timer = asyncio.get_running_loop().call_later(timeout_s, self._on_timeout)

    def _timeout_s(self) -> float | None:
        """Return the client's time limit for what it has to send next, or None for no limit."""
        if self.transport.is_closing() or self not in self.connections:
            return None
        if self._part == "head":
            return limits.HEAD_TIMEOUT_S
        if self.cycle is not None and not self.cycle.response_complete:
            return None  # the app is working; uvicorn sets its own timer after the response
        # After an early response the client may finish its body, because many only start to read
        # then.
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
            self.transport.close()

    def _refuse(self, response: Response) -> None:
        """Send this error, unless another response is in progress, and close the connection."""
        self._cancel_timer()
        if self.cycle is None or self.cycle.response_complete:  # never write into another response
            self.transport.write(_as_sent(response))
        self.transport.close()


class H11Heads(_Limited, H11Protocol):
    """uvicorn's h11 protocol, with limits on the size and arrival time of request headers."""

    def __init__(self, *args: Any, **named: Any) -> None:
        super().__init__(*args, **named)
        self.conn = h11.Connection(h11.SERVER, limits.HEAD_BYTES)

    def handle_events(self) -> None:
        """Parse the buffered data, and note which part of a request is still arriving."""
        super().handle_events()
        state = self.conn.their_state
        self._buffered_bytes = len(self.conn.trailing_data[0]) if state is h11.IDLE else 0
        self._part = "body" if state is h11.SEND_BODY else "head" if self._buffered_bytes else None

    def send_400_response(self, msg: str) -> None:
        """Reject a malformed request, with a 431 if its head is too large."""
        if len(self.conn.trailing_data[0]) > limits.HEAD_BYTES:
            self._refuse(_TOO_LARGE)
        elif self.conn.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            super().send_400_response(msg)
        else:  # a response was already sent, and h11 raises on a second one
            self.transport.close()


PROTOCOL: type[asyncio.Protocol] = H11Heads

try:
    from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol
except ImportError:  # httptools is optional, and uvicorn is only slower without it
    pass
else:

    class HttptoolsHeads(_Limited, HttpToolsProtocol):
        def on_message_begin(self) -> None:
            self._part = "head"
            super().on_message_begin()

        def on_headers_complete(self) -> None:
            super().on_headers_complete()
            self._buffered_bytes, self._part = 0, "body"

        def on_body(self, body: bytes) -> None:
            self._buffered_bytes = 0
            # uvicorn would copy the piece into a bytearray and out again, whereas appending to b""
            # copies nothing. With many small chunks in one read, bytes would take quadratic time.
            is_alone = len(body) > LONG_PIECE_BYTES and not self.cycle.body
            if is_alone and b"transfer-encoding" not in dict(self.headers):
                self.cycle.body = b""
            super().on_body(body)

        def on_message_complete(self) -> None:
            self._buffered_bytes, self._part = 0, None
            super().on_message_complete()

    PROTOCOL = HttptoolsHeads


def _as_sent(response: Response) -> bytes:
    """Serialize the response as HTTP/1.1 bytes."""
    line = f"HTTP/1.1 {response.status_code} {HTTPStatus(response.status_code).phrase}".encode()
    headers = (name + b": " + value for name, value in response.raw_headers)
    return b"\r\n".join([line, *headers, b"", bytes(response.body)])
