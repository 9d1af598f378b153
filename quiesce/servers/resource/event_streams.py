"""Forwards the event streams of sessions while their apps send them (W14.2).

A session still records each response whole, with the times of its events. So a caller that repeats
a call gets them at the same pace. A close is a part of the call, and a rebuild repeats it. The
close of a repeat comes too late for the app, so that rollout needs a new session.
"""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import Awaitable, Callable, Iterator
from contextvars import Context
from http import HTTPStatus
from typing import Any

from attrs import evolve
from starlette.responses import Response

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.running.timing import now_s
from quiesce.models.apis import sse
from quiesce.participants.gym.protocol import recovery, wire
from quiesce.servers.http import correction
from quiesce.servers.http.asgi import (
    App,
    decoded,
    encoded,
    error_response,
    reply_to_error,
    to_response,
)
from quiesce.servers.resource.calls import RequestIdentity, ToolRequest
from quiesce.storage.journal.pieces import CLOSED, PIECES, pieces_of, with_pieces
from quiesce.util.reply import Reply

WHOLE_S = 0.02  # A response that ends this soon is sent whole.
PIECE_S = 0.1  # Events within this time are recorded as one piece.
MAX_CLOSED_S = 600.0  # An app that ignores a close may never return.
_NOT_REPEATED = "cannot repeat a stream that has not come to its end"
_CLOSED = CLOSED.encode()
_PIECES = PIECES.encode()


class SentEvents:
    """The complete events that an app has sent in one response.

    Attributes:
        pieces: When each piece began, counted from the call's beginning, and the size at its end.
        closed: The value of the header `CLOSED`, once the app has been told of a close.
        changed: Set and replaced whenever an event arrives, or the call ends.
    """

    def __init__(self, head: Reply, began_s: float) -> None:
        self.head = head
        self.body = bytearray()
        self.pieces = [(now_s() - began_s, 0)]
        self.closed = ""
        self.has_ended = False
        self.changed = asyncio.Event()
        self.close: Callable[[], None] = lambda: None
        self._began_s = began_s

    @classmethod
    def of_recorded(cls, reply: Reply) -> SentEvents:
        headers = tuple(pair for pair in reply.headers if not pair[0].startswith("x-quiesce-"))
        events = cls(Reply(reply.status, headers, b""), 0.0)
        events.body += reply.body
        events.pieces = pieces_of(reply)
        events.closed = dict(reply.headers).get(CLOSED, "")
        events.has_ended = True
        return events

    def add(self, event: bytes) -> None:
        self.body += event
        at_s = now_s() - self._began_s
        if at_s < self.pieces[-1][0] + PIECE_S:
            at_s, _ = self.pieces.pop()
        self.pieces.append((at_s, len(self.body)))
        self._announce()

    def end(self) -> None:
        self.has_ended = True
        self._announce()

    def _announce(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()


OnStream = Callable[[SentEvents], None] | None  # called when an app begins an event stream


def _parse_closed(value: str) -> tuple[int, float]:
    count, _, after_ms = value.partition(":")
    return int(count), int(after_ms) / 1e3


class _AppCall:
    """One call to an app, whose response is followed if it is an event stream."""

    events: SentEvents | None = None
    _is_complete = False
    _has_received = False
    _count = 0  # of the events with data. Comments, such as pings, depend on the timing.

    def __init__(self, receive: Any, send: Any, closed: str, on_stream: OnStream) -> None:
        self.limit = asyncio.timeout(None)
        self._receive = receive
        self._send = send
        self._closed_before = closed
        self._on_stream = on_stream
        self._began_s = self._sent_s = now_s()
        self._splitter = sse.EventSplitter()
        self._disconnected = asyncio.Event()

    async def receive(self) -> Any:
        if not self._has_received:
            self._has_received = True
            return await self._receive()
        await self._disconnected.wait()
        return {"type": "http.disconnect"}

    async def send(self, message: Any) -> None:
        if self.events is not None:
            self._add(self.events, message)
            await asyncio.sleep(0)  # An app that never waits would keep out its reader and a close.
        elif (head := _head_of_stream(message)) is None:
            await self._send(message)
        else:
            self.events = SentEvents(head, self._began_s)
            self.events.close = self._close
            self._note_sent()
            if self._on_stream is not None:
                self._on_stream(self.events)

    def _add(self, events: SentEvents, message: Any) -> None:
        for event in self._splitter.feed(message.get("body", b"")):
            has_data = bool(sse.text_of(event))
            if has_data and self._is_close_next:
                self._close()
            if events.closed:
                return
            events.add(event)
            if has_data:
                self._count += 1
                self._note_sent()
        if not message.get("more_body") and self._is_close_next:
            self._close()
        self._is_complete = not (message.get("more_body") or events.closed)

    @property
    def _is_close_next(self) -> bool:
        return bool(self._closed_before) and self._count == _parse_closed(self._closed_before)[0]

    def _note_sent(self) -> None:
        self._sent_s = now_s()
        if self._is_close_next:
            _, after_s = _parse_closed(self._closed_before)
            asyncio.get_running_loop().call_later(after_s, self._close, context=Context())

    def _close(self) -> None:
        events = self.events
        assert events is not None
        if not (events.closed or events.has_ended or self._is_complete):
            after_ms = round((now_s() - self._sent_s) * 1e3)
            events.closed = self._closed_before or f"{self._count}:{after_ms}"
            self._disconnected.set()
            self.limit.reschedule(now_s() + MAX_CLOSED_S)

    async def send_whole(self, events: SentEvents) -> None:
        """Pass on the stream as one response, with what is needed to repeat it."""
        head = events.head
        if events.closed:
            head = Reply(head.status, (*head.headers, (CLOSED, events.closed)), b"")
        if now_s() - self._began_s >= WHOLE_S or events.closed:
            head = with_pieces(head, events.pieces)
        rest = b"" if events.closed else self._splitter.rest()
        await self._send(_start(head))
        is_broken = not (self._is_complete or events.closed)
        await self._send(_body(bytes(events.body) + rest, has_more=is_broken))


def with_followed_streams(app: App, on_stream: OnStream) -> App:
    """Wrap an app whose responses are buffered, so that its event streams can be read and closed.

    A request with the header `CLOSED` gets its disconnect at the point that this names.
    """

    async def followed(scope: Any, receive: Any, send: Any) -> None:
        closed = dict(scope["headers"]).get(_CLOSED, b"").decode()
        if closed:
            scope = {**scope, "headers": [it for it in scope["headers"] if it[0] != _CLOSED]}
        call = _AppCall(receive, send, closed, on_stream)
        try:
            async with call.limit:
                await app(scope, call.receive, call.send)
        except Exception as error:
            if call.events is None:
                raise
            if not call.events.closed:  # No client sees a later error.
                await _send_error(error, call.events, send)
                return
        finally:
            if call.events is not None:
                call.events.end()
        if call.events is not None:
            await call.send_whole(call.events)

    return followed


async def _send_error(error: Exception, events: SentEvents, send: Any) -> None:
    """Respond as to any app that raises, but show that its stream had begun."""
    reply = with_pieces(reply_to_error(error), events.pieces[:1])
    await send(_start(reply))
    await send(_body(reply.body, has_more=False))


class Reader:
    """Responds to one request. It forwards an event stream at the pace of the app."""

    _forwarding: asyncio.Task[None] | None = None
    _events: SentEvents | None = None
    _is_repeat = False
    _sent_bytes = 0

    def __init__(self, request: ToolRequest, send: Any, by_name: dict[str, Reader]) -> None:
        self.request = request
        self._send = send
        self._by_name = by_name
        self._name = ""  # It gets one when its stream begins.
        self._began_s = now_s()
        self._is_closed = asyncio.Event()

    def follow(self, events: SentEvents, *, is_repeat: bool) -> None:
        if self._events is None and self.request.headers.get(correction.HEADER) == correction.LIVE:
            self._events = events
            self._is_repeat = is_repeat
            self._forwarding = asyncio.create_task(self._forward(events), context=Context())

    def close(self) -> None:
        assert self._events is not None
        self._is_closed.set()
        self._events.close()

    def stop(self) -> None:
        self._by_name.pop(self._name, None)
        if self._forwarding is not None:
            self._forwarding.cancel()

    async def serve(self, try_once: Callable[[], Awaitable[Response]]) -> Response:
        """Serve the request, which is not deferred if it waits for its own earlier stream."""
        while True:
            try:
                return await try_once()
            except Refused as refusal:
                if refusal.code != wire.PARKED or self._forwarding is None:
                    raise
            await self._forwarding
            await asyncio.sleep(WHOLE_S)

    async def finish(self, response: Response) -> Response:
        """Return what remains to be sent: the response, or the end of its stream, which has it."""
        if self._events is None and _PIECES not in dict(response.raw_headers):
            return response
        reply = _reply_of(response)
        if pieces_of(reply):
            self.follow(SentEvents.of_recorded(reply), is_repeat=True)
        events = self._events
        is_due = self._name or (reply.good and pieces_of(reply))
        if self._forwarding and events and events.has_ended and is_due and not self._is_void(reply):
            await self._forwarding
        self.stop()
        if self._is_void(reply):
            reply = _reply_of(error_response(Refused(recovery.SESSION_REPLACED, _NOT_REPEATED)))
        reply = evolve(reply, headers=tuple(it for it in reply.headers if it[0] != PIECES))
        return _StreamEnd(correction.encode(reply)) if self._name else to_response(reply)

    def _is_void(self, reply: Reply) -> bool:
        """Return whether a repeat and the app have not seen the stream end at the same point."""
        if not (self._is_repeat and self._events and pieces_of(reply)):
            return False
        if self._events.closed or not (reply.good or self._name):
            return True
        return (
            self._is_closed.is_set()
            and sse.count_data(bytes(self._events.body[self._sent_bytes :])) > 0
        )

    async def _forward(self, events: SentEvents) -> None:
        await self._sleep_until(max(events.pieces[0][0], WHOLE_S))
        self._name = uuid.uuid4().hex
        self._by_name[self._name] = self
        ours = (correction.HEADER, correction.LIVE), (correction.STREAM, self._name)
        await self._send(_start(Reply(events.head.status, (*events.head.headers, *ours), b"")))
        position = 0
        while not self._is_closed.is_set():
            at_s, size = events.pieces[position]
            if size > self._sent_bytes:
                if not await self._sleep_until(at_s):
                    break
                await self._send(_body(bytes(events.body[self._sent_bytes : size]), has_more=True))
                self._sent_bytes = size
            elif position + 1 < len(events.pieces):
                position += 1
            elif events.has_ended:
                break
            else:
                await events.changed.wait()

    async def _sleep_until(self, at_s: float) -> bool:
        """Wait for this time of the call, and return False if a close has come first."""
        if self._began_s + at_s > now_s():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(self._began_s + at_s):
                    await self._is_closed.wait()
        return not self._is_closed.is_set()


class EventStreams:
    """Connects the open event streams of a server's sessions with the requests that read them."""

    def __init__(self) -> None:
        # By rollout and request id. A repeated call takes the place of the earlier reader.
        self._readers: dict[tuple[str, str], Reader] = {}
        self._open: dict[tuple[str, str], tuple[ToolRequest, SentEvents]] = {}
        self._by_name: dict[str, Reader] = {}

    @contextlib.contextmanager
    def reading(self, request: ToolRequest, send: Any) -> Iterator[Reader]:
        """Forward the request's stream, which the app may have begun for an earlier request."""
        key = _key_of(request)
        reader = self._readers[key] = Reader(request, send, self._by_name)
        self._connect(key)
        try:
            yield reader
        finally:
            reader.stop()
            if self._readers.get(key) is reader:
                del self._readers[key]

    @contextlib.contextmanager
    def sending(self, request: ToolRequest) -> Iterator[OnStream]:
        """Yield the function to call if the app responds to this request with a stream."""
        key = _key_of(request)

        def on_stream(events: SentEvents) -> None:
            self._open[key] = request, events
            self._connect(key)

        try:
            yield on_stream
        finally:
            if key in self._open and self._open[key][0] is request:
                del self._open[key]

    def _connect(self, key: tuple[str, str]) -> None:
        if key in self._open and (reader := self._readers.get(key)):
            request, events = self._open[key]
            if _is_same_call(request, reader.request):
                reader.follow(events, is_repeat=reader.request is not request)

    def close(self, name: str) -> None:
        """Tell the app that the reader with this name has closed its stream."""
        if reader := self._by_name.get(name):
            reader.close()


class _StreamEnd(Response):
    """The last piece of a response that has begun."""

    async def __call__(self, _scope: Any, _receive: Any, send: Any) -> None:
        await send(_body(bytes(self.body), has_more=False))


def _reply_of(response: Response) -> Reply:
    headers = tuple(it for it in decoded(response.raw_headers) if it[0] != "content-length")
    return Reply(response.status_code, headers, bytes(response.body))


def _key_of(request: ToolRequest) -> tuple[str, str]:
    return request.headers[wire.ROLLOUT], request.id


def _is_same_call(one: ToolRequest, other: ToolRequest) -> bool:
    return one is other or RequestIdentity.of(one) == RequestIdentity.of(other)


def _head_of_stream(message: Any) -> Reply | None:
    """Return the status and headers of a message that begins an event stream."""
    if message.get("status") != HTTPStatus.OK:
        return None
    headers = decoded(message.get("headers", ()))
    by_name = {name.lower(): value for name, value in headers}
    is_whole = "content-length" in by_name or "content-encoding" in by_name
    return (
        Reply(message["status"], headers, b"") if sse.is_stream(by_name) and not is_whole else None
    )


def _start(head: Reply) -> dict[str, Any]:
    return {"type": "http.response.start", "status": head.status, "headers": encoded(head.headers)}


def _body(body: bytes, *, has_more: bool) -> dict[str, Any]:
    return {"type": "http.response.body", "body": body, "more_body": has_more}
