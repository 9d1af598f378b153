"""Records the HTTP calls of clients that are built on `asyncio.open_connection`."""

from __future__ import annotations

import asyncio
import functools
import weakref
from collections.abc import Callable
from typing import Any

import httpx

from quiesce.replay import callers
from quiesce.replay.event_stream import EventStream, stream_of
from quiesce.replay.patches import http_bytes
from quiesce.replay.patches.http_bytes import RequestReader
from quiesce.replay.patches.replacing import host_and_port, replace

BUFFER_BYTES = 1 << 16  # as in asyncio


def install() -> None:
    """Patch `asyncio.open_connection`. Safe to repeat."""
    replace((asyncio, "open_connection", _open_connection))


def _open_connection(real: Any) -> Any:
    async def open_connection(host: Any = None, port: Any = None, **options: Any) -> Any:
        connect = functools.partial(real, host, port, **options)
        if not http_bytes.is_server_of_run(host, port):
            return await connect()
        reader = _Reader(options.get("limit", BUFFER_BYTES))
        protocol = asyncio.StreamReaderProtocol(reader)
        is_tls = bool(options.get("ssl"))
        transport = _Transport(protocol, reader, connect, (host, port), is_tls=is_tls)
        protocol.connection_made(transport)
        return reader, asyncio.StreamWriter(transport, protocol, reader, asyncio.get_running_loop())

    return open_connection


class _Reader(asyncio.StreamReader):
    """Takes the next event of a stream only when its client asks for more."""

    stream: EventStream | None = None

    async def _wait_for_data(self, func_name: str) -> None:
        if (stream := self.stream) is None:
            await super()._wait_for_data(func_name)  # type: ignore[misc]
            return
        try:
            event = await stream.read()
        except httpx.TransportError as error:
            raise http_bytes.socket_error(error) from error
        if self.stream is not None:  # The client may have closed the connection meanwhile.
            self.feed_data(http_bytes.chunk_of(event))
        if not event:
            self.feed_eof()


class _Transport(asyncio.Transport):
    """Has a run answer the first request, or else relays everything over a real connection."""

    def __init__(
        self,
        protocol: asyncio.Protocol,
        reader: Any,
        connect: Callable[[], Any],
        peer: tuple[str, int],
        *,
        is_tls: bool,
    ) -> None:
        super().__init__({"peername": peer})
        self._protocol: asyncio.Protocol | None = protocol
        self._connect = connect
        self._address = host_and_port(*peer)
        self._is_tls = is_tls
        self._written = asyncio.Queue[bytes]()
        self._task: asyncio.Task[None] | None = None
        self._reader = weakref.ref(reader)  # It refers to this transport.
        self._stream: EventStream | None = None

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._task is not None:
            self._written.put_nowait(bytes(data))
        elif data and not self.is_closing():
            self._task = asyncio.create_task(self._serve(bytes(data)))

    async def _serve(self, first: bytes) -> None:
        call = RequestReader.open(http_bytes.head_of(first), self._address, is_tls=self._is_tls)
        if call is not None and call.is_for_other_host:
            call = None
        try:
            await (self._relay(first) if call is None else self._answer(call, first))
        except httpx.TransportError as error:
            self._end(http_bytes.socket_error(error))
        except Exception as error:  # noqa: BLE001  # The client's next read raises it.
            self._end(error)
        finally:
            if self._stream is None:
                self._end(None)

    async def _answer(self, call: RequestReader, first: bytes) -> None:
        self._receive(call.feed(first))
        while not call.is_complete:
            self._receive(call.feed(await self._written.get()))
        with callers.acting_for(call.run):
            response = await call.run.transport.handle_async_request(call.request(None))
        self._stream = stream_of(response)
        if (reader := self._reader()) is not None:
            reader.stream = self._stream
        self._receive(http_bytes.serialize_response(response))

    async def _relay(self, first: bytes) -> None:
        reader, writer = await self._connect()
        writer.write(first)

        async def send() -> None:
            while True:
                writer.write(await self._written.get())

        sending = asyncio.create_task(send())
        try:
            while data := await reader.read(BUFFER_BYTES):
                self._receive(data)
        finally:
            sending.cancel()
            writer.close()

    def _receive(self, data: bytes) -> None:
        if self._protocol is not None:
            self._protocol.data_received(data)

    def _end(self, error: Exception | None) -> None:
        protocol = self._protocol
        self._protocol = self._task = None
        if protocol is not None:
            protocol.connection_lost(error)

    def close(self) -> None:
        if self._stream is not None:
            self._stream.close()
        if (reader := self._reader()) is not None:
            reader.stream = None
        if self._task is not None:
            self._task.cancel()
        self._end(None)

    abort = close

    def is_closing(self) -> bool:
        return self._protocol is None

    def can_write_eof(self) -> bool:
        return False
