"""The server-sent events of a reply, as an agent's HTTP client reads them.

Each read takes one event, so it is known which of them the agent has seen.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from contextvars import Context
from typing import Any, Protocol, Self

import httpx

from quiesce.models.apis import sse
from quiesce.replay import executing
from quiesce.replay.blocking import BlockingWait, scope_on_loop
from quiesce.util.reply import Reply

YIELD_EVERY_BYTES = 1 << 14  # of a streamed reply; an SDK parses that in about 20 ms
EXTENSION = "quiesce_event_stream"  # of an `httpx.Response`


class StreamObserver(Protocol):
    """Learns what the reader of a stream does. It is called in any thread."""

    def note_wait(self) -> None:
        """Note that the reader has taken all events so far, and asks for another."""

    def note_close(self) -> None: ...


class EventStream:
    """The events of one reply. The run's event loop adds them, and any thread may read them.

    Attributes:
        head: The reply's status and headers.
        size: How many bytes it has got so far.
        taken_bytes: How many of those the reader has taken.
        is_waiting: Whether the reader waits for another event.
    """

    def __init__(
        self, head: Reply, observer: StreamObserver | None = None, run: Any = None
    ) -> None:
        self.head = head
        self.observer = observer
        self.size = self.taken_bytes = 0
        self.is_waiting = self.is_closed = self.has_ended = False
        self._run = run
        self._events = deque[bytes]()
        self._error: Exception | None = None
        self._wake: Callable[[], None] | None = None

    @classmethod
    def of_complete(cls, reply: Reply) -> EventStream:
        stream = cls(reply)
        stream.add(reply.body)
        stream.end()
        return stream

    def add(self, events: bytes) -> None:
        self._events.extend(sse.split_events(events))
        self.size += len(events)
        self._wake_reader()

    def end(self, error: Exception | None = None) -> None:
        """End the stream. The reader gets the error after the events that it has yet to take."""
        if not self.has_ended:
            self._error = error
            self.has_ended = True
            self._wake_reader()

    def _wake_reader(self) -> None:
        self.is_waiting = False
        if (wake := self._wake) is not None:
            self._wake = None
            wake()

    # -- reading -------------------------------------------------------------------------------

    async def read(self) -> bytes:
        """Return the next event, or b"" at the end."""
        while not self._is_readable:
            loop = asyncio.get_running_loop()
            grown: asyncio.Future[None] = loop.create_future()
            wake = functools.partial(_resolve, grown)
            is_own = loop is self._run.loop
            self._wait_with(wake if is_own else functools.partial(_call_on, loop, wake))
            try:
                await grown
            finally:
                self.is_waiting = False
        before = self.taken_bytes // YIELD_EVERY_BYTES
        event = self._take()
        if self.taken_bytes // YIELD_EVERY_BYTES > before:
            await asyncio.sleep(0)  # Parsing a long reply would block other runs.
        return event

    def read_blocking(self) -> bytes:
        """Do the same as `read`, and block the calling thread meanwhile."""
        while not self._is_readable:
            if (scope := scope_on_loop()) is not None:
                block = BlockingWait(scope)
                self._wait_with(block.end)
                block.wait()
                continue
            grown: Future[None] = Context().run(Future)
            self._run.jobs.note_wait_for_loop(grown)
            self._wait_with(functools.partial(_resolve, grown))
            with executing.code_of(None):
                grown.result()
        return self._take()

    @property
    def _is_readable(self) -> bool:
        return bool(self._events) or self.has_ended or self.is_closed

    def _wait_with(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self.is_waiting = True
        if self._is_readable:  # The event loop has been quicker than this thread.
            self.is_waiting = False
            wake()
        elif self.observer is not None:
            self.observer.note_wait()

    def _take(self) -> bytes:
        if self._events and not self.is_closed:
            event = self._events.popleft()
            self.taken_bytes += len(event)
            return event
        error = None if self.is_closed else self._error
        self.close()
        if error is not None:
            raise error
        return b""

    def close(self) -> None:
        """Note that the reader takes no more. Safe to repeat."""
        if not self.is_closed:
            self.is_closed = True
            if (observer := self.observer) is not None:
                observer.note_close()


def _resolve(future: asyncio.Future[None] | Future[None]) -> None:
    with contextlib.suppress(asyncio.InvalidStateError, InvalidStateError):
        future.set_result(None)


def _call_on(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    with contextlib.suppress(RuntimeError):  # The loop has closed.
        loop.call_soon_threadsafe(callback, context=Context())


def stream_of(response: Any) -> EventStream | None:
    stream: EventStream | None = response.extensions.get(EXTENSION)
    return stream


def as_response(library: Any, stream: EventStream, headers: Any, request: Any = None) -> Any:
    """Return a response of httpx or httpx2 that reads this stream."""
    body = _body_class(library)(stream, request)
    extensions = {EXTENSION: stream}
    return library.Response(stream.head.status, headers=headers, stream=body, extensions=extensions)


def converted_error(library: Any, error: httpx.TransportError, request: Any) -> Any:
    """Convert an httpx error to the class of the same name in `library`."""
    kind = getattr(library, type(error).__name__, library.TransportError)
    return kind(str(error), request=request)


@functools.cache
def _body_class(library: Any) -> Any:
    class _Body(library.SyncByteStream, library.AsyncByteStream):  # type: ignore[misc]
        """It is no generator, whose finalizer would run at a time that no replay repeats."""

        def __init__(self, stream: EventStream, request: Any) -> None:
            self._stream = stream
            self._request = request

        def __iter__(self) -> Self:
            return self

        def __aiter__(self) -> Self:
            return self

        def __next__(self) -> bytes:
            try:
                event = self._stream.read_blocking()
            except httpx.TransportError as error:
                raise converted_error(library, error, self._request) from error
            if not event:
                raise StopIteration
            return event

        async def __anext__(self) -> bytes:
            try:
                event = await self._stream.read()
            except httpx.TransportError as error:
                raise converted_error(library, error, self._request) from error
            except asyncio.CancelledError:
                self.close()  # The generators of httpx do not outlast a cancellation.
                raise
            if not event:
                raise StopAsyncIteration
            return event

        def close(self) -> None:
            self._stream.close()

        async def aclose(self) -> None:
            self.close()

    return _Body
