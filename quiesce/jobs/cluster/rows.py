"""The way of captured tokens on a cluster, which bypasses the trainer's process.

    policy server -- Unix socket --> its node's relay -- Ray --> the appender --> the row log

Each sender has one batch in flight, and collects the next meanwhile. So the appender's calls grow
with the nodes, and not with the turns. Servers import this module, so it does not import Ray.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from pathlib import Path

from msgspec import msgpack

from quiesce.fsm.ports.outcome import Unavailable
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.storage.disk import durable
from quiesce.storage.disk.appender import GroupCommit
from quiesce.storage.parts.shared_log import LogWriter

SOCKET = "rows"
MAX_SOCKET_PATH_BYTES = 100
RETRY_EVERY_S = 0.25
_SIZE_BYTES = 8

_decode_request = msgpack.Decoder(tuple[str, list[bytes]]).decode  # the server, and its lines
_decode_batch = msgpack.Decoder(tuple[str, int, list[bytes]]).decode  # a relay's numbered lines
_decode_response = msgpack.Decoder(str | None).decode  # A text is an error.


def view_of(folder: Path) -> tuple[int, ...]:
    """Return what must be equal for two processes to share private files in this folder."""
    status = folder.stat()
    return os.geteuid(), status.st_dev, status.st_ino, os.access(folder, os.W_OK)


class Appender:
    """The Ray actor on the trainer's node that writes the relays' batches, one at a time."""

    def __init__(self, writer: LogWriter) -> None:
        self._writer = writer
        self._last_batch: dict[str, int] = {}  # by admitted relay

    def sees(self, folder: Path, view: tuple[int, ...]) -> bool:
        """Return whether this process has the trainer's `view_of` a folder. Raises OSError."""
        return view_of(folder) == view

    def admit(self, relays: Iterable[str]) -> None:
        """Accept only these relays. So a relay is locked out before its successor can write."""
        self._last_batch = {relay: self._last_batch.get(relay, 0) for relay in relays}

    def append(self, batch: bytes) -> bool:
        """Write a batch's lines, or return False if it is refused. Raises OSError."""
        relay, number, lines = _decode_batch(batch)
        if relay not in self._last_batch or number <= self._last_batch[relay]:
            return False
        self._last_batch[relay] = number
        self._writer.append(lines)
        return True


class RowForwarder:
    """Collects the lines of a relay's policy servers, and sends them to `Appender.append`."""

    def __init__(self, relay: str, send: Callable[[bytes], Awaitable[bool]]) -> None:
        self._relay = relay
        self._send = send
        self._append = GroupCommit(self._forward)
        self._batches = itertools.count(1)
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

    async def _forward(self, lines: Sequence[bytes]) -> None:
        """Send a batch until it is accepted. A restarted appender admits nobody at first."""
        while True:
            batch = msgpack.encode((self._relay, next(self._batches), lines))
            with contextlib.suppress(Unavailable):
                if await self._send(batch):
                    return
            await asyncio.sleep(RETRY_EVERY_S)


class RelayClient:
    """A policy server's connection to its relay, for one call at a time."""

    def __init__(self, folder: Path, server: str) -> None:
        self._folder = folder
        self._server = server
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def append(self, lines: Sequence[bytes]) -> None:
        """Return once the lines are in the log. Raises OSError."""
        if self._streams is None:
            with _socket_path(self._folder) as path:
                self._streams = await asyncio.open_unix_connection(path)
        reader, writer = self._streams
        try:
            _send(writer, (self._server, lines))
            response: str | None = _decode_response(await _receive(reader))
        except BaseException:
            self.close()  # The next call must not receive this one's response.
            raise
        if isinstance(response, str):
            raise OSError(response)

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None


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


def _send(writer: asyncio.StreamWriter, message: object) -> None:
    data = msgpack.encode(message)
    if not writer.is_closing():  # The next read reports that.
        writer.write(len(data).to_bytes(_SIZE_BYTES) + data)


async def _receive(reader: asyncio.StreamReader) -> bytes:
    try:
        return await reader.readexactly(int.from_bytes(await reader.readexactly(_SIZE_BYTES)))
    except asyncio.IncompleteReadError:
        raise ConnectionError("the connection between a server and its relay was closed") from None
