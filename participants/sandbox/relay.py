"""Relays connections from a sandbox's network to the same port on the host's loopback."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable

# Per port and sandbox. Further connections wait, and use no descriptor on the host.
MAX_CONNECTIONS = 256
PIECE_BYTES = 1 << 16


async def relay(listener: socket.socket, accepted: Callable[[], None] = lambda: None) -> None:
    """Relay the listener's connections until cancelled, calling `accepted` for each."""
    room = asyncio.Semaphore(MAX_CONNECTIONS)
    listener.setblocking(False)
    async with asyncio.TaskGroup() as connections:
        while await room.acquire():
            try:
                inner = await _accepted(listener)
            except OSError:  # out of descriptors for now
                room.release()
                await asyncio.sleep(0.1)
                continue
            accepted()
            task = connections.create_task(_carry(inner, listener.getsockname()))
            task.add_done_callback(lambda _, inner=inner: inner.close())  # type: ignore[misc]
            task.add_done_callback(lambda _: room.release())


async def _accepted(listener: socket.socket) -> socket.socket:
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


async def _carry(inner: socket.socket, address: tuple[str, int]) -> None:
    """Connect to `address`, and copy bytes both ways between it and `inner` until both end."""
    with contextlib.suppress(OSError), socket.socket() as outer:
        outer.setblocking(False)
        await asyncio.get_running_loop().sock_connect(outer, address)
        async with asyncio.TaskGroup() as both:
            both.create_task(_pump(inner, outer))
            both.create_task(_pump(outer, inner))


async def _pump(source: socket.socket, sink: socket.socket) -> None:
    """Copy bytes from `source` to `sink` until EOF or an error, then send EOF to `sink`."""
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while piece := await loop.sock_recv(source, PIECE_BYTES):
            await loop.sock_sendall(sink, piece)
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_WR)
