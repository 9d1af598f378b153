"""Carries connections from a sandbox's own network to the same port on the host's loopback."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable

MAX_CONNECTIONS = 256  # of one port of one sandbox; more wait, and cost the host no descriptor
PIECE_BYTES = 1 << 16


async def relay(listener: socket.socket, accepted: Callable[[], None] = lambda: None) -> None:
    """Run until cancelled. `accepted` is called for each connection."""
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
    """`loop.sock_accept` leaks a connection that arrives just as it is cancelled."""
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
    with contextlib.suppress(OSError), socket.socket() as outer:
        outer.setblocking(False)
        await asyncio.get_running_loop().sock_connect(outer, address)
        async with asyncio.TaskGroup() as both:
            both.create_task(_pump(inner, outer))
            both.create_task(_pump(outer, inner))


async def _pump(source: socket.socket, sink: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while piece := await loop.sock_recv(source, PIECE_BYTES):
            await loop.sock_sendall(sink, piece)
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_WR)
