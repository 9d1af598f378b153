"""Routes the aiohttp sessions that a loop or its framework creates through the run's transport.

Requests are intercepted at `connector.connect()`. aiohttp still builds the request and processes
the response itself, including cookies, redirects, timeouts and encodings.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any

import httpx
from aiohttp import (
    BaseConnector,
    ClientOSError,
    ClientPayloadError,
    SocketTimeoutError,
    StreamReader,
)
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection

from quiesce.replay import callers, other_hosts
from quiesce.replay.context import GUARD, calling_run
from quiesce.replay.event_stream import YIELD_EVERY_BYTES, EventStream, stream_of
from quiesce.replay.patches.aiohttp_sender import AiohttpSender
from quiesce.replay.patches.http_bytes import serialize_response
from quiesce.replay.patches.replacing import (
    replace,
    report_unknown_address,
    report_websocket,
)

READ_TIMEOUT = "Timeout on reading data from socket"  # as aiohttp words it


def install() -> None:
    """Patch aiohttp's connector. Safe to repeat."""
    replace((BaseConnector, "connect", _connect))


def _connect(real: Any) -> Any:
    """Wrap `BaseConnector.connect` so that a run's requests to the job's servers are recorded."""

    async def connect(self: BaseConnector, req: Any, *args: Any, **kwargs: Any) -> Connection:
        """Return a fake connection holding the run's response, or else a real connection."""
        scheduler, guard, url = calling_run(), GUARD.get(), httpx.URL(str(req.url))
        try:
            is_websocket = req.headers.get("upgrade", "").lower() == "websocket"
            if scheduler is not None and is_websocket and not scheduler.cancelled:
                report_websocket(scheduler, url.host, url.port)
            elif (scheduler or not is_websocket) and (run := callers.run_for(url)) is not None:
                if run.cancelled:  # NeMo Gym retries forever after any other error
                    await asyncio.sleep(0)
                    raise asyncio.CancelledError
                request = await _to_httpx_request(req, url)
                timeout = kwargs.get("timeout") or args[-1]
                request.extensions["timeout"] = {"read": timeout.sock_read or None}
                if run.transport.is_other_host(url):
                    request.extensions[other_hosts.SENDER] = AiohttpSender(
                        self, req, request.content, timeout, asyncio.get_running_loop()
                    )
                with callers.acting_for(run):
                    response = await run.transport.handle_async_request(request)
                protocol = _Protocol(stream_of(response))
                return _PreloadedConnection(self, req, protocol, serialize_response(response))
            if guard is not None and guard.may_be_control(url):
                guard.check(await _to_httpx_request(req, url))
        except SocketTimeoutError as error:  # Raised here, it would become a connection timeout.
            return _PreloadedConnection(self, req, _Protocol(), error)
        except httpx.ReadTimeout:
            expired = SocketTimeoutError(READ_TIMEOUT)
            return _PreloadedConnection(self, req, _Protocol(), expired)
        except httpx.TransportError as error:
            raise ClientOSError(None, str(error)) from error
        if scheduler is not None:
            report_unknown_address(scheduler, url.scheme, url.host, url.port)
        connection: Connection = await real(self, req, *args, **kwargs)
        return connection

    return connect


async def _to_httpx_request(req: Any, url: httpx.URL) -> httpx.Request:
    """Convert an aiohttp request to an `httpx.Request`, reading its whole body."""
    body = await req.body.as_bytes() if req.body else b""
    return httpx.Request(req.method, url, headers=list(req.headers.items()), content=body)


class _PreloadedConnection(Connection):
    """A fake connection that is preloaded with one response. It is never pooled."""

    def __init__(
        self, connector: BaseConnector, req: Any, protocol: _Protocol, response: bytes | Exception
    ) -> None:
        loop = asyncio.get_running_loop()
        protocol.connection_made(_NullTransport())
        super().__init__(connector, req.connection_key, protocol, loop)
        if isinstance(response, Exception):
            protocol.set_exception(response)
        else:
            protocol.data_received(response)  # buffered until aiohttp is ready to read it

    def close(self) -> None:
        self._notify_release()
        if isinstance(self._protocol, _Protocol):
            if self._protocol.stream is not None:
                self._protocol.stream.close()
            self._protocol.close()
            self._protocol = None

    release = close


class _Protocol(ResponseHandler):
    """aiohttp's response parser, adapted so that reading a long body lets other runs proceed."""

    def __init__(self, stream: EventStream | None = None) -> None:
        super().__init__(asyncio.get_running_loop())
        self.stream = stream

    async def read(self) -> Any:
        """Read the response head, and make its body reader yield to other runs at intervals."""
        message, content = await super().read()
        if type(content) is StreamReader:
            content.__class__ = _YieldingReader
        return message, content


class _YieldingReader(StreamReader):
    """Takes a stream's events one at a time, and lets other runs proceed during a long body."""

    __slots__ = ()
    _protocol: _Protocol

    async def _wait(self, func_name: str) -> None:
        if (stream := self._protocol.stream) is None:
            await super()._wait(func_name)
            return
        try:
            with self._timer:
                event = await stream.read()
        except httpx.ReadTimeout:
            raise SocketTimeoutError(READ_TIMEOUT) from None
        except httpx.TransportError as error:
            raise ClientPayloadError(str(error)) from error
        if event:
            self.feed_data(event)
        else:
            self.feed_eof()

    async def _read[T](self, reading: Awaitable[T]) -> T:
        """Await a read, then yield to other runs if it crossed an `YIELD_EVERY_BYTES` boundary."""
        begin = self.total_bytes - self._size
        data = await reading
        if begin // YIELD_EVERY_BYTES != (self.total_bytes - self._size) // YIELD_EVERY_BYTES:
            await asyncio.sleep(0)
        return data

    async def read(self, n: int = -1) -> bytes:
        return await self._read(super().read(n))

    async def readany(self) -> bytes:
        return await self._read(super().readany())

    async def readchunk(self) -> tuple[bytes, bool]:
        return await self._read(super().readchunk())

    async def readuntil(self, *args: Any, **options: Any) -> bytes:
        return await self._read(super().readuntil(*args, **options))


class _NullTransport(asyncio.Transport):
    """A transport that discards writes, because the run's transport has handled the request."""

    _closing = False

    def write(self, data: Any) -> None:
        pass

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        self._closing = True

    abort = close

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass
