"""Records a loop's connections that use the asyncio client of `websockets`, as OpenEnv's do.

Each operation is a call through the run's transport (`journal/websocket_calls.py`). A connection
that cannot be recorded is made directly, with a warning.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Generator
from typing import Any, Self

import httpx
import msgspec
from websockets.asyncio.client import connect
from websockets.datastructures import Headers
from websockets.exceptions import ConnectionClosedError, ConnectionClosedOK, InvalidStatus
from websockets.frames import Close
from websockets.http11 import Response
from websockets.protocol import State

from quiesce.replay.context import (
    GUARD,
    SESSION,
    STARTING_JOB,
    calling_run,
    submit_to_loop,
)
from quiesce.replay.patches.replacing import host_and_port, replace, report_websocket
from quiesce.replay.scheduler import Scheduler
from quiesce.replay.thread_jobs import run_as_job
from quiesce.storage.journal import websocket_calls as calls
from quiesce.storage.journal.unrecorded import EVENT
from quiesce.storage.journal.websocket_calls import (
    Closure,
    Frame,
    SocketExchange,
    SocketOperation,
)
from quiesce.util.logs import logger

log = logger("quiesce.gym.agent")

# A reader that gets nothing polls for unprompted messages, at intervals that double.
FIRST_POLL_S, FAST_POLL_S, LONGEST_POLL_S = 2.0, 0.02, 30.0
CLOSE_TIMEOUT_S = 10.0  # the default of `connect`


def install() -> None:
    """Patch `connect`. Safe to repeat."""
    replace((connect, "__init__", _init), (connect, "__await__", _await))


def _init(real: Any) -> Any:
    def init(self: Any, uri: str, **options: Any) -> None:
        real(self, uri, **options)
        self._quiesce_arguments = uri, options

    return init


def _await(real: Any) -> Any:
    def wait(self: Any) -> Generator[Any, None, Any]:
        # An object from before the patch has only its `uri`, and in websockets 13.0 not even that.
        uri, options = getattr(self, "_quiesce_arguments", (getattr(self, "uri", ""), {}))
        if uri and (recorded := (yield from _open(uri, options).__await__())):
            self.connection = recorded  # older releases expect this in `__aexit__`
            return recorded
        return (yield from real(self))

    return wait


async def _open(uri: str, options: dict[str, Any]) -> RecordedWebSocket | None:
    """Open a recorded connection, or return None if this one cannot be recorded."""
    run, url = calling_run(), httpx.URL(uri.replace("ws", "http", 1))
    if run is None:
        if GUARD.get() is None and SESSION.get() is None:  # neither a step nor a tool
            _warn_of_unknown_owner(host_and_port(url.host, url.port))
        return None
    has_own_address = any(map(options.get, ("unix", "sock", "host", "port")))
    if _is_tracked(run) and not has_own_address and run.transport.is_tool(url):
        connection = RecordedWebSocket(run, url, Headers(options.get("additional_headers") or ()))
        connection.close_timeout = options.get("close_timeout", CLOSE_TIMEOUT_S)
        if await connection.handshake(list(options.get("subprotocols") or ())):
            return connection
    report_websocket(run, url.host, url.port)
    return None


def _is_tracked(run: Scheduler) -> bool:
    """Return whether the caller is on the run's event loop, or works for one of its thread jobs."""
    return run.loop.is_this_thread() or STARTING_JOB.get() is not None


@functools.cache
def _warn_of_unknown_owner(address: str) -> None:
    log.warning(
        "A WebSocket to %s was opened outside any rollout, so it is not recorded. If an agent uses "
        "it, open it in the agent's own task or in `asyncio.to_thread`.", address,
    )  # fmt: skip


class RecordedWebSocket:
    """Takes the place of a `ClientConnection`, and has its methods for messages."""

    latency = 0.0
    close_timeout: float | None = CLOSE_TIMEOUT_S

    def __init__(self, run: Scheduler, url: httpx.URL, headers: Headers) -> None:
        path, mark, query = url.raw_path.partition(b"?")
        self._url = url.copy_with(raw_path=path + calls.SUFFIX.encode() + mark + query)
        self._headers = [*headers.raw_items(), ("content-type", "application/json")]
        self._run, self._transport = run, run.transport
        self._last, self._frames = SocketExchange(), deque[Frame]()
        self._in_flight: list[asyncio.Task[None]] = []  # in order, which a replay repeats
        self._changed = asyncio.Event()

    @property
    def state(self) -> State:
        return State.OPEN if self._last.closure is None else State.CLOSED

    @property
    def subprotocol(self) -> str | None:
        return self._last.subprotocol

    @property
    def close_code(self) -> int | None:
        return None if self._last.closure is None else self._last.closure.code

    @property
    def close_reason(self) -> str | None:
        return None if self._last.closure is None else self._last.closure.reason

    async def handshake(self, subprotocols: list[str]) -> bool:
        """Open the connection. Return False if its server does not record WebSockets."""
        try:
            response = await self._call(SocketOperation("open", subprotocols=subprotocols))
        except httpx.TransportError as error:
            raise ConnectionError(str(error)) from error
        if response.headers.get("content-type") != calls.CONTENT_TYPE:
            if response.status_code == httpx.codes.BAD_GATEWAY:
                raise ConnectionError(response.text)
            return False
        self._accept(response)
        if self._last.rejected:
            raise InvalidStatus(Response(403, "Forbidden", Headers()))
        return True

    async def send(self, message: Any, text: bool | None = None) -> None:
        self._check_open()
        if isinstance(message, AsyncIterable):
            message = [fragment async for fragment in message]
        if isinstance(message, dict):
            raise TypeError("data is a dict-like object")
        is_single = isinstance(message, str | bytes | bytearray | memoryview)
        if not (fragments := [message] if is_single else list(message)):
            return
        data = b"".join(part.encode() if isinstance(part, str) else part for part in fragments)
        is_text = isinstance(fragments[0], str) if text is None else text
        frame = Frame(text=data.decode()) if is_text else Frame(binary=data)
        sending = self._start(SocketOperation("send", frame=frame))
        if self._run.loop.is_this_thread():
            await asyncio.sleep(0)  # the task's first step gives the call its place in the order
        else:
            # A timeout around `recv` would run on real time here, and so expire during a pause.
            await asyncio.shield(sending)

    async def recv(self, decode: bool | None = None) -> str | bytes:
        pause_s = self._first_pause_s
        while not self._frames:
            self._check_open()
            pause_s = await self._wait_or_poll(pause_s)
        frame = self._frames.popleft()
        if frame.text is not None:
            return frame.text.encode() if decode is False else frame.text
        data = frame.binary or b""
        return data.decode() if decode else data

    async def recv_streaming(self, decode: bool | None = None) -> AsyncIterator[str | bytes]:
        yield await self.recv(decode)

    async def ping(self, data: Any = None) -> asyncio.Future[float]:
        await self.pong(data)
        answered: asyncio.Future[float] = asyncio.get_running_loop().create_future()
        answered.set_result(self.latency)
        return answered

    async def pong(self, data: Any = b"") -> None:  # noqa: ARG002  an ASGI app never sees it
        self._check_open()

    async def close(self, code: int = calls.NORMAL, reason: str = "") -> None:
        if self.state is not State.OPEN:
            return
        unanswered = list(self._in_flight)
        closing = self._start(SocketOperation("close", closure=Closure(code, reason)))
        # Only the run's own event loop has timers that a replay repeats.
        has_limit = unanswered and self._run.loop.is_this_thread()
        try:
            async with asyncio.timeout(self.close_timeout if has_limit else None):
                await asyncio.shield(closing)
        except TimeoutError:
            self._last.closure = Closure(calls.ABNORMAL)
            # Abandoning a call reports an outage if its server is unreachable (W50). The close
            # stays queued, so that the app frees the session once it reads again.
            for task in unanswered:
                task.cancel()

    async def wait_closed(self) -> None:
        pause_s = self._first_pause_s
        while self.state is State.OPEN:
            pause_s = await self._wait_or_poll(pause_s)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self.close(calls.NORMAL if kind is None else calls.INTERNAL_ERROR)

    async def __aiter__(self) -> AsyncIterator[str | bytes]:
        with contextlib.suppress(ConnectionClosedOK):
            while True:
                yield await self.recv()

    def _check_open(self) -> None:
        if (closure := self._last.closure) is not None:
            is_ok = closure.code in (calls.NORMAL, calls.GOING_AWAY)
            kind = ConnectionClosedOK if is_ok else ConnectionClosedError
            raise kind(Close(closure.code, closure.reason), None)

    @property
    def _first_pause_s(self) -> float:
        return FAST_POLL_S if self._last.unprompted else FIRST_POLL_S

    async def _wait_or_poll(self, pause_s: float) -> float:
        """Wait for an exchange, or start a poll after `pause_s`. Return the next pause."""
        self._changed.clear()
        try:
            async with asyncio.timeout(None if self._in_flight else pause_s):
                await self._changed.wait()
        except TimeoutError:
            self._start(SocketOperation("poll"))
            return min(2 * pause_s, FIRST_POLL_S if self._last.unprompted else LONGEST_POLL_S)
        return pause_s

    def _start(self, operation: SocketOperation) -> asyncio.Task[None]:
        """Start an operation. The transport sends a run's calls to one server in order."""
        if calling_run() is not self._run:
            raise RuntimeError(
                "This WebSocket belongs to another rollout. Open one for each rollout."
            )
        if not _is_tracked(self._run):  # the event loop may be blocked, waiting for this thread
            raise RuntimeError(
                "A blocking WebSocket client was called on the event loop's thread, or in a thread "
                "that the rollout did not start. Call it in `asyncio.to_thread`."
            )

        async def exchange() -> None:
            try:
                self._accept((await self._call(operation)).raise_for_status())
            except httpx.HTTPError:
                self._last.closure = Closure(calls.ABNORMAL)
            finally:
                self._in_flight.remove(task)
                self._changed.set()

        operation.connection = self._last.connection
        task = asyncio.create_task(exchange())
        self._in_flight.append(task)
        return task

    async def _call(self, operation: SocketOperation) -> httpx.Response:
        content = msgspec.json.encode(operation)
        request = httpx.Request("POST", self._url, headers=self._headers, content=content)
        if self._in_flight:
            request.extensions[calls.PIPELINED] = self._in_flight[0] is not asyncio.current_task()
        call = self._transport.handle_async_request(request)
        if not self._run.loop.is_this_thread():
            # A blocking client has a thread of its own, which works for the job that waits for it.
            submitted = run_as_job(STARTING_JOB.get(), submit_to_loop, call, self._run.loop)
            call = asyncio.wrap_future(submitted)
        response: httpx.Response = await call
        response.request = request
        return response

    def _accept(self, response: httpx.Response) -> None:
        if self.state is State.CLOSED:
            return
        self._last = msgspec.json.decode(response.content, type=SocketExchange)
        self._frames += self._last.frames
        if self._last.unprompted:
            what = f"has a WebSocket to {self._url.host}, whose server sends messages unprompted"
            self._run.note_unrecorded(EVENT, what)
