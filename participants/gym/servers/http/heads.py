"""Limits for the heads of requests: uvicorn's parsers take heads of any size, and wait for the rest
of one for ever. Nobody has shown a token by then."""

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
from quiesce.participants.gym.servers.http import limits
from quiesce.participants.gym.servers.http.asgi import App, json_answer


def configuration(app: Any, **more: Any) -> uvicorn.Config:
    """Of uvicorn, for every server of ours. more: what this one has besides, or otherwise."""
    ours: dict[str, Any] = {
        "http": PROTOCOL,
        "log_level": "warning",
        "access_log": False,
        "timeout_keep_alive": limits.IDLE_TIMEOUT_S,
    }
    return uvicorn.Config(app, **(ours | more))


def _refusal(status: int, code: str, detail: str) -> Response:
    answer = json_answer({"error": {"code": code, "detail": detail}}, status)
    answer.headers["connection"] = "close"
    return answer


_TOO_LARGE = _refusal(
    431,
    wire.TOO_LARGE,
    f"the head of a request may have {limits.HEAD_BYTES} bytes and {limits.HEADERS} headers",
)
_TOO_SLOW = _refusal(
    408,
    wire.BAD_REQUEST,
    f"the head of the request was not whole after {limits.HEAD_TIMEOUT_S:g} s",
)


class _Limited(asyncio.Protocol):
    """Mixed into a protocol of uvicorn, whose parser tells it how far a request has come.

    An ordinary request comes in one piece, and needs no timer.
    """

    transport: Any
    cycle: Any  # the newest request that has a whole head
    scope: Any
    headers: Any
    connections: Any  # of the server; a web socket takes this one's place there

    def __init_subclass__(cls) -> None:
        """Fails with a release of uvicorn that does not call what is overridden."""
        for name in vars(cls):
            if not (name.startswith("__") or hasattr(super(), name)):
                why = f"its HTTP protocols have no {name}, so that no limit would hold"
                raise ImportError(f"install an older uvicorn than {uvicorn.__version__}: {why}")

    def __init__(self, *args: Any, **named: Any) -> None:
        self._part: Literal["head", "body"] | None = None  # that has begun to arrive
        self._held_back = 0  # bytes that the parser keeps until it has more
        self._timer: asyncio.TimerHandle | None = None
        self._timed: object = None  # what the timer was set for
        super().__init__(*args, **named)

    @property
    def app(self) -> App:
        """uvicorn asks for it when a head is whole."""
        fits = len(self.headers) <= limits.HEADERS and (
            self._held_back <= limits.HEAD_BYTES or self._size() <= limits.HEAD_BYTES
        )
        return self._app if fits else _TOO_LARGE

    @app.setter
    def app(self, app: App) -> None:
        self._app = app

    def _size(self) -> int:
        """Of a head that came in one piece with what follows it."""
        target = self.scope["raw_path"] + self.scope["query_string"]
        return len(target) + sum(map(len, chain.from_iterable(self.headers)))

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self._set_timer()  # for the first request

    def connection_lost(self, exc: Exception | None) -> None:
        self._stop_waiting()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        self._held_back += len(data)
        super().data_received(data)
        if self._held_back > limits.HEAD_BYTES and not self.transport.is_closing():
            self._refuse(_TOO_LARGE)
        self._set_timer()  # uvicorn stops its own at any byte

    def _set_timer(self) -> None:
        """Each part of each request has its time once: more bytes of it buy no more."""
        timeout_s = self._timeout_s()
        timed = self.cycle, self._part, timeout_s
        if timed != self._timed:
            self._stop_waiting()
            self._timed = timed
            if timeout_s is not None:
                self._timer = asyncio.get_running_loop().call_later(timeout_s, self._give_up)

    def _timeout_s(self) -> float | None:
        """How long the caller may take for what is due. None: nothing is."""
        if self.transport.is_closing() or self not in self.connections:
            return None
        if self._part == "head":
            return limits.HEAD_TIMEOUT_S
        if self.cycle is not None and not self.cycle.response_complete:
            return None  # the app's turn; uvicorn sets its own timer after the answer
        # Who is answered early may send the rest of its body, since many listen only then.
        return limits.HEAD_TIMEOUT_S if self._part == "body" else limits.IDLE_TIMEOUT_S

    def _stop_waiting(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _give_up(self) -> None:
        if self._part == "head":
            self._refuse(_TOO_SLOW)
        else:  # nobody has asked anything, or all is answered
            self.transport.close()

    def _refuse(self, answer: Response) -> None:
        self._stop_waiting()
        if self.cycle is None or self.cycle.response_complete:  # or it would be within an answer
            self.transport.write(_as_sent(answer))
        self.transport.close()


class H11Heads(_Limited, H11Protocol):
    def __init__(self, *args: Any, **named: Any) -> None:
        super().__init__(*args, **named)
        self.conn = h11.Connection(h11.SERVER, limits.HEAD_BYTES)

    def handle_events(self) -> None:
        super().handle_events()
        state = self.conn.their_state
        self._held_back = len(self.conn.trailing_data[0]) if state is h11.IDLE else 0
        self._part = "body" if state is h11.SEND_BODY else "head" if self._held_back else None

    def send_400_response(self, msg: str) -> None:
        if len(self.conn.trailing_data[0]) > limits.HEAD_BYTES:
            self._refuse(_TOO_LARGE)
        elif self.conn.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            super().send_400_response(msg)
        else:  # it has its answer, and h11 raises at a second one
            self.transport.close()


PROTOCOL: type[asyncio.Protocol] = H11Heads

try:
    from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol
except ImportError:  # uvicorn does without it, more slowly
    pass
else:

    class HttptoolsHeads(_Limited, HttpToolsProtocol):
        def on_message_begin(self) -> None:
            self._part = "head"
            super().on_message_begin()

        def on_headers_complete(self) -> None:
            super().on_headers_complete()
            self._held_back, self._part = 0, "body"

        def on_body(self, body: bytes) -> None:
            self._held_back = 0
            super().on_body(body)

        def on_message_complete(self) -> None:
            self._held_back, self._part = 0, None
            super().on_message_complete()

    PROTOCOL = HttptoolsHeads


def _as_sent(answer: Response) -> bytes:
    line = f"HTTP/1.1 {answer.status_code} {HTTPStatus(answer.status_code).phrase}".encode()
    headers = (name + b": " + value for name, value in answer.raw_headers)
    return b"\r\n".join([line, *headers, b"", bytes(answer.body)])
