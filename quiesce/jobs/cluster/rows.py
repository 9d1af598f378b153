"""The way of a cluster's lines to the row log, which bypasses the trainer's process.

    server -- Unix socket --> its node's relay -- TCP --> the appender --> the row log

Each sender has one batch in flight, and collects the next meanwhile. So batches grow when the
appender is busy. A Ray call for each would cost it twenty times as much as a message on a socket.
Servers import this module, so it does not import Ray.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import itertools
import os
import secrets
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import cast

import msgspec
from attrs import field, frozen
from msgspec import msgpack

from quiesce.fsm.ports.outcome import Unavailable
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.client import tls
from quiesce.participants.gym.client.connections import KEEP_ALIVE, TIMEOUT
from quiesce.storage.disk import durable
from quiesce.storage.disk.appender import GroupCommit
from quiesce.storage.parts.shared_log import LogWriter
from quiesce.util import open_files
from quiesce.util.daemons import DAEMONS

SOCKET = "rows"
MAX_SOCKET_PATH_BYTES = 100
MAX_GREETING_BYTES = 256
GREETING_S = 10.0
RETRY_EVERY_S = 0.25
_SIZE_BYTES = 8
_READ_BYTES = 1 << 18

_decode_request = msgpack.Decoder(tuple[str, list[bytes]]).decode  # the server, and its lines
_decode_greeting = msgpack.Decoder(tuple[str, bytes]).decode  # the relay, and the appender's secret
_decode_batch = msgpack.Decoder(list[bytes]).decode
_decode_response = msgpack.Decoder(str | None).decode  # A text is an error of the disk.

type _Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@frozen
class AppenderAddress:
    """Where one process of the appender listens, and the secret that it requires."""

    host: str
    port: int
    has_tls: bool
    secret: bytes = field(repr=False)


def view_of(folder: Path) -> tuple[int, ...]:
    """Return what must be equal for two processes to share private files in this folder."""
    status = folder.stat()
    return os.geteuid(), status.st_dev, status.st_ino, os.access(folder, os.W_OK)


class Appender:
    """Receives the relays' batches in a thread, and writes all that have arrived at once.

    It is a Ray actor on the trainer's node, or else lives in the trainer's process.
    """

    def __init__(self, writer: LogWriter, host: str) -> None:
        open_files.raise_limit()
        self._writer = writer
        self._admitted = frozenset[str]()
        self._connections: dict[str, _RelayConnection] = {}  # the newest of each admitted relay
        self._lines: list[bytes] = []
        self._waiting: list[_RelayConnection] = []
        self._closed = asyncio.Event()
        self._loop = asyncio.new_event_loop()
        listener = socket.create_server((host, 0))
        context = tls.server_context()
        port = listener.getsockname()[1]
        self._address = AppenderAddress(host, port, context is not None, secrets.token_bytes(32))
        buffer = memoryview(bytearray(_READ_BYTES))

        async def serve() -> None:
            server = await self._loop.create_server(
                lambda: _RelayConnection(self, buffer),
                sock=listener,
                ssl=context,
                backlog=socket.SOMAXCONN,
            )
            with contextlib.closing(server):
                await self._closed.wait()
                self._keep_only(frozenset())

        DAEMONS.submit(lambda: asyncio.run(serve(), loop_factory=lambda: self._loop))

    def address(self) -> AppenderAddress:
        return self._address

    def sees(self, folder: Path, view: tuple[int, ...]) -> bool:
        """Return whether this process has the trainer's `view_of` a folder. Raises OSError."""
        return view_of(folder) == view

    def admit(self, relays: Iterable[str]) -> None:
        """Accept only these relays. So a relay is locked out before its successor can write."""
        self._loop.call_soon_threadsafe(self._keep_only, frozenset(relays))

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._closed.set)

    def _keep_only(self, relays: frozenset[str]) -> None:
        self._admitted = relays
        for relay in self._connections.keys() - relays:
            self._connections.pop(relay).transport.abort()

    def _greet(self, connection: _RelayConnection, message: bytes) -> bool:
        """Return whether a new connection may write. It then replaces its relay's earlier one."""
        relay, secret = _decode_greeting(message)
        if not (hmac.compare_digest(secret, self._address.secret) and relay in self._admitted):
            return False
        if relay in self._connections:  # A late batch there would overwrite newer rows.
            self._connections[relay].transport.abort()
        self._connections[relay] = connection
        return True

    def _add(self, connection: _RelayConnection, message: bytes) -> None:
        self._lines += _decode_batch(message)
        self._waiting.append(connection)
        if len(self._waiting) == 1:
            self._loop.call_soon(self._write)

    def _write(self) -> None:
        lines = self._lines
        waiting = self._waiting
        self._lines = []
        self._waiting = []
        response = frame(None)
        try:
            self._writer.append(lines)
        except OSError as error:
            response = frame(str(error))
        for connection in waiting:
            connection.transport.write(response)


class _RelayConnection(asyncio.BufferedProtocol):
    """The appender's end of a connection. A stream would take twice the time for each message."""

    def __init__(self, appender: Appender, buffer: memoryview) -> None:
        self._appender = appender
        self._buffer = buffer  # All connections share it.
        self._received = bytearray()
        self._is_admitted = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._deadline = asyncio.get_running_loop().call_later(GREETING_S, self.transport.abort)

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._received += self._buffer[:nbytes]
        size_bytes = int.from_bytes(self._received[:_SIZE_BYTES])
        if not self._is_admitted and size_bytes > MAX_GREETING_BYTES:
            self.transport.abort()
        elif len(self._received) >= _SIZE_BYTES + size_bytes:
            message = self._received
            del message[:_SIZE_BYTES]
            self._received = bytearray()
            try:
                self._handle(cast("bytes", message))
            except msgspec.DecodeError:
                self.transport.abort()

    def _handle(self, message: bytes) -> None:
        if self._is_admitted:
            self._appender._add(self, message)
        elif self._appender._greet(self, message):
            self._is_admitted = True
            self._deadline.cancel()
            self.transport.write(frame(None))
        else:
            self.transport.abort()


class _Client:
    """A connection whose calls take turns. It is opened again after an error."""

    def __init__(self, connect: Callable[[], Awaitable[_Streams]]) -> None:
        self._connect = connect
        self._streams: _Streams | None = None
        self._turn = asyncio.Lock()

    async def call(self, message: object) -> str | None:
        """Return the disk's error, if any. Raises OSError if the connection fails."""
        async with self._turn:
            if self._streams is None:
                self._streams = await self._connect()
            try:
                return await _exchange(self._streams, message)
            except BaseException:
                self.close()  # The next call must not receive this one's response.
                raise

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].transport.abort()
            self._streams = None


class AppenderClient(_Client):
    """A relay's connection to the appender, whose present address `locate` returns."""

    def __init__(self, relay: str, locate: Callable[[], Awaitable[AppenderAddress]]) -> None:
        super().__init__(self._open)
        self._relay = relay
        self._locate = locate

    async def append(self, lines: Sequence[bytes]) -> None:
        """Send a batch until it is accepted, or raise the disk's OSError.

        A restarted appender has another address, and admits nobody at first.
        """
        while True:
            with contextlib.suppress(OSError, Unavailable):
                error = await self.call(lines)
                break
            await asyncio.sleep(RETRY_EVERY_S)
        if error is not None:
            raise OSError(error)

    async def _open(self) -> _Streams:
        address = await self._locate()
        context = tls.client_context() if address.has_tls else None
        async with asyncio.timeout(TIMEOUT.connect):
            streams = await asyncio.open_connection(address.host, address.port, ssl=context)
        try:
            for option in KEEP_ALIVE:
                streams[1].get_extra_info("socket").setsockopt(*option)
            await _exchange(streams, (self._relay, address.secret))
        except BaseException:
            streams[1].transport.abort()
            raise
        return streams


class RowForwarder:
    """Collects the lines of a relay's servers, and passes them on in batches."""

    def __init__(self, append: Callable[[Sequence[bytes]], Awaitable[None]]) -> None:
        self._append = GroupCommit(append)
        self._connections = itertools.count()
        self._newest_connection: dict[str, int] = {}  # by server

    @contextlib.asynccontextmanager
    async def listening(self, folder: Path) -> AsyncIterator[None]:
        """Accept `RelayClient`s in this private folder while the block runs."""
        with _socket_path(folder) as path:
            listener = await asyncio.start_unix_server(self._serve, path)
        with contextlib.closing(listener):
            yield

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = next(self._connections)
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while True:
                server, lines = _decode_request(await _receive(reader))
                if connection < self._newest_connection.get(server, 0):
                    return  # These lines of a dead process would overwrite its successor's.
                self._newest_connection[server] = connection
                try:
                    await self._append(lines)
                    _send(writer, None)
                except OSError as error:
                    _send(writer, str(error))


class RelayClient(_Client):
    """A server's connection to its relay."""

    def __init__(self, folder: Path, server: str) -> None:
        super().__init__(self._open)
        self._folder = folder
        self._server = server

    async def append(self, lines: Sequence[bytes]) -> None:
        """Return once the lines are in the log. Raises OSError."""
        if (error := await self.call((self._server, lines))) is not None:
            raise OSError(error)

    async def _open(self) -> _Streams:
        with _socket_path(self._folder) as path:
            return await asyncio.open_unix_connection(path)


def open_log(folder: Path, server: str) -> LogSink:
    """Return the row log for a server whose relay listens in `folder`."""
    return LogSink(RelayClient(folder, server).append)


@contextlib.contextmanager
def _socket_path(folder: Path) -> Iterator[str]:
    """Yield a path to the folder's socket that is short enough for a socket's address."""
    if len(bytes(folder / SOCKET)) <= MAX_SOCKET_PATH_BYTES:
        yield str(folder / SOCKET)
    else:
        with durable.closing(os.open(folder, os.O_RDONLY)) as fd:
            yield f"/proc/self/fd/{fd}/{SOCKET}"


def frame(message: object) -> bytes:
    data = msgpack.encode(message)
    return len(data).to_bytes(_SIZE_BYTES) + data


async def _exchange(streams: _Streams, message: object) -> str | None:
    reader, writer = streams
    _send(writer, message)
    response: str | None = _decode_response(await _receive(reader))
    return response


def _send(writer: asyncio.StreamWriter, message: object) -> None:
    if not writer.is_closing():  # The next read reports that.
        writer.write(frame(message))


async def _receive(reader: asyncio.StreamReader) -> bytes:
    try:
        return await reader.readexactly(int.from_bytes(await reader.readexactly(_SIZE_BYTES)))
    except asyncio.IncompleteReadError:
        raise ConnectionError("a connection on the way to the job's log was closed") from None
