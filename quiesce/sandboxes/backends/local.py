"""What sandboxes on this host share: host paths, the socket to the tool, and port relays."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from urllib.parse import urlsplit

from quiesce.sandboxes.backends.failures import NoResponse
from quiesce.sandboxes.backends.port import PING, Launch, SandboxDied, SandboxError
from quiesce.util.daemons import to_daemon

# Per port and sandbox. Further connections wait, and use no descriptor on the host.
MAX_CONNECTIONS = 256
PIECE_BYTES = 1 << 16
Folder = Path | str
Dial = Callable[[int], Awaitable[socket.socket]]  # connects to what a sandbox's port stands for
RESPONSE_BYTES = 1 << 29  # limit on the tool's response, enough to list about two million files
NO_RESPONSE = "the command's parent process has died, or the sandbox is at its process limit"


def existing(argument: str, value: Folder) -> Path:
    """Return the absolute path, or raise a ValueError naming `argument` if it does not exist."""
    path = Path(os.path.abspath(os.path.expanduser(value)))
    if not str(value) or not path.exists():
        raise ValueError(f"{argument}: {str(value)!r} does not exist (looked for {path})")
    return path


def read_only_paths(value: Folder | Iterable[Folder]) -> list[Path]:
    """Validate the `read_only` argument of a sandbox."""
    paths = [value] if isinstance(value, str | os.PathLike) else value
    return [existing("read_only", path) for path in paths]


def check_hidden(scratch: Path, visible: Iterable[Path]) -> None:
    """Raise SandboxError if the scratch folder is inside a folder that sandboxes can read."""
    for seen in visible:
        if scratch.resolve().is_relative_to(seen.resolve()):
            raise SandboxError(
                f"programs would see each other's files, because `scratch` is inside {seen}, "
                "which every sandbox can read. Set `scratch`, where sandboxes keep their files, "
                "to a folder outside it."
            )


def relayed_ports(launch: Launch, ports: Iterable[int]) -> list[int]:
    """Return `ports` and the gateway's port. Raise SandboxError if the gateway is not local."""
    if not launch.door:
        return list(set(ports))
    gateway = urlsplit(launch.door)
    if gateway.hostname != "127.0.0.1" or gateway.port is None:
        raise SandboxError(
            "this sandbox can reach its ProgramServer only on 127.0.0.1. Do not pass door_host to "
            "ProgramServer"
        )
    return list({gateway.port, *ports})


async def dial_loopback(port: int) -> socket.socket:
    """Connect to a port on the host's loopback."""
    with contextlib.ExitStack() as on_error:
        outer = on_error.enter_context(socket.socket())
        outer.setblocking(False)
        outer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.get_running_loop().sock_connect(outer, ("127.0.0.1", port))
        on_error.pop_all()
    return outer


class ToolSocket:
    """A socket to a sandbox's first process, which exits when the socket is closed.

    Attributes:
        relayed: How many connections were relayed from the sandbox's network to the host.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._socket, self.relayed = connection, 0

    async def start_relays(
        self, stack: contextlib.AsyncExitStack, count: int, dial: Dial = dial_loopback
    ) -> bool:
        """Relay the tool's `count` ports until `stack` closes. Return False if it has exited."""
        self._socket.setblocking(True)
        ready, fds, _, _ = await to_daemon(socket.recv_fds, self._socket, 1, count)
        self._socket.setblocking(False)
        for fd in fds:
            os.set_inheritable(fd, False)
            listener = stack.enter_context(socket.socket(fileno=fd))
            task = asyncio.create_task(relay(listener, self._count, dial))
            stack.push_async_callback(asyncio.wait, [task])
            stack.callback(task.cancel)
        return bool(ready)

    async def send(self, request: bytes) -> bytes:
        """Send a request to the tool, and return its response."""
        if response := await self._exchange(request):
            return response
        if await self._exchange(PING):
            raise NoResponse(NO_RESPONSE)
        raise SandboxDied("the sandbox has died")

    async def _exchange(self, request: bytes) -> bytes:
        """Send a request over a new socket pair. The response is empty if that breaks."""
        loop, response = asyncio.get_running_loop(), bytearray()
        ours, theirs = socket.socketpair()
        with ours, contextlib.suppress(OSError):
            with theirs:
                socket.send_fds(self._socket, [b"."], [theirs.fileno()])
            ours.setblocking(False)
            await loop.sock_sendall(ours, request)
            ours.shutdown(socket.SHUT_WR)
            while len(response) < RESPONSE_BYTES and (piece := await loop.sock_recv(ours, 1 << 20)):
                response += piece
            return bytes(response)
        return b""

    def disconnect(self) -> None:
        """Make the sandbox exit, so that requests raise SandboxDied."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def _count(self) -> None:
        self.relayed += 1


# -- relaying connections to the host's loopback ---------------------------------------------------


async def relay(
    listener: socket.socket, accepted: Callable[[], None] = lambda: None, dial: Dial = dial_loopback
) -> None:
    """Relay the listener's connections until cancelled, calling `accepted` for each."""
    room = asyncio.Semaphore(MAX_CONNECTIONS)
    listener.setblocking(False)
    async with asyncio.TaskGroup() as connections:
        while await room.acquire():
            try:
                inner = await accept(listener)
            except OSError:  # out of descriptors for now
                room.release()
                await asyncio.sleep(0.1)
                continue
            accepted()
            task = connections.create_task(
                _relay_connection(inner, listener.getsockname()[1], dial)
            )
            task.add_done_callback(lambda _, inner=inner: inner.close())  # type: ignore[misc]
            task.add_done_callback(lambda _: room.release())


async def accept(listener: socket.socket) -> socket.socket:
    """Accept a connection. `loop.sock_accept` would leak one that arrives as it is cancelled."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listener, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(listener)
    inner, _ = listener.accept()
    inner.setblocking(False)
    return inner


async def _relay_connection(inner: socket.socket, port: int, dial: Dial) -> None:
    """Dial `port`, and copy bytes both ways between it and `inner` until both end."""
    with contextlib.suppress(OSError), await dial(port) as outer:
        inner.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        async with asyncio.TaskGroup() as both:
            both.create_task(_pump(inner, outer))
            both.create_task(_pump(outer, inner))


async def _pump(source: socket.socket, sink: socket.socket) -> None:
    """Copy bytes from `source` to `sink` until EOF or an error, then send EOF to `sink`."""
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError):
        while piece := await loop.sock_recv(source, PIECE_BYTES):
            await loop.sock_sendall(sink, piece)
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_WR)
