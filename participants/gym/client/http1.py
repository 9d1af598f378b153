"""HTTP/1.1 for control messages: a whole question, then its whole answer.

httpx's own transport is made for streams, pools and HTTP/2: with it the trainer's side computes
more than twice as long for each message, of which a pause sends several to every server.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Coroutine
from typing import Any

import h11
import httpx
from attrs import define, field

CONNECT_TIMEOUT_S = 5.0
NEXT_ADDRESS_S = 0.25  # until the next address of a host is tried beside the first
READ_BYTES = 1 << 18

_Opening = Coroutine[Any, Any, tuple[asyncio.StreamReader, asyncio.StreamWriter]]


class Http1Connection(httpx.AsyncBaseTransport):
    """One connection to one server, made when it is needed. Whoever gets an error closes it.

    tls: for https. socket: path of the Unix socket that the server listens on.
    """

    def __init__(self, tls: Callable[[], ssl.SSLContext], socket: str | None = None) -> None:
        self._tls, self._socket = tls, socket
        self._streams: _Streams | None = None

    @property
    def over(self) -> bool:
        """The server closed the connection, or said that it will."""
        return self._streams is not None and self._streams.over

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Raises httpx.RequestError."""
        if self._streams is None or self.over:
            await self.aclose()
            self._streams = await self._connected(request.url)
        try:
            return await self._streams.ask(request)
        except OSError as error:
            raise httpx.NetworkError(str(error) or type(error).__name__) from error
        except h11.RemoteProtocolError as error:
            raise httpx.RemoteProtocolError(str(error)) from error

    async def aclose(self) -> None:
        made, self._streams = self._streams, None
        if made is not None:
            made.writer.transport.abort()  # nothing is under way that anybody waits for

    async def _connected(self, url: httpx.URL) -> _Streams:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                return _Streams(*await self._opened(url))
        except OSError as error:  # the time-out is one, too
            raise httpx.ConnectError(str(error) or type(error).__name__) from error

    def _opened(self, url: httpx.URL) -> _Opening:
        tls = self._tls() if url.scheme == "https" else None
        if self._socket is not None:
            name = url.host if tls else None
            return asyncio.open_unix_connection(self._socket, ssl=tls, server_hostname=name)
        port = url.port or (443 if tls else 80)
        return asyncio.open_connection(url.host, port, ssl=tls, happy_eyeballs_delay=NEXT_ADDRESS_S)


@define(eq=False)
class _Streams:
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    _http: h11.Connection = field(factory=lambda: h11.Connection(h11.CLIENT))

    @property
    def over(self) -> bool:
        return self.reader.at_eof() or self._http.our_state is not h11.IDLE

    async def ask(self, request: httpx.Request) -> httpx.Response:
        head = h11.Request(
            method=request.method, target=request.url.raw_path, headers=request.headers.raw
        )
        events = head, h11.Data(request.content), h11.EndOfMessage()
        self.writer.write(b"".join(self._http.send(event) or b"" for event in events))
        status, content, codings = 0, bytearray(), []
        while type(event := await self._next()) is not h11.EndOfMessage:
            if isinstance(event, h11.Response):
                status = event.status_code
                codings = [pair for pair in event.headers if pair[0] == b"content-encoding"]
            elif isinstance(event, h11.Data):
                content += event.data
        if self._http.our_state is h11.DONE and self._http.their_state is h11.DONE:
            self._http.start_next_cycle()
        return httpx.Response(status, headers=codings, stream=httpx.ByteStream(bytes(content)))

    async def _next(self) -> object:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            self._http.receive_data(await self.reader.read(READ_BYTES))
        return event
