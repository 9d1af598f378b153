"""ASGI apps on free loopback ports, in this process."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Any

import uvicorn

from quiesce.servers.http import header_limits

PARSERS = {
    "auto": header_limits.LimitedProtocol,
    "httptools": header_limits.LimitedProtocol,
    "h11": "h11",  # as under a user's own uvicorn without httptools
}


class Ports:
    """One listening socket for each name. Requests that arrive before their server runs wait."""

    def __init__(self, names: Mapping[str, Any]) -> None:
        self.sockets = {name: _listening() for name in names}
        self.urls = {
            name: f"http://127.0.0.1:{sock.getsockname()[1]}" for name, sock in self.sockets.items()
        }


class Servers:
    """uvicorn servers for `apps`, on sockets that already listen. `parser` is the HTTP parser."""

    def __init__(self, apps: Mapping[str, Any], ports: Ports, parser: str = "auto") -> None:
        self._sockets = [ports.sockets[name] for name in apps]
        self._servers = [
            uvicorn.Server(
                header_limits.configuration(
                    app,
                    http=PARSERS[parser],
                    lifespan="off",
                    interface="asgi3",  # uvicorn would mistake a method for an ASGI 2 app.
                    log_level="error",
                    timeout_graceful_shutdown=1,
                )
            )
            for app in apps.values()
        ]

    async def serve(self) -> None:
        pairs = zip(self._servers, self._sockets, strict=True)
        await asyncio.gather(*(server.serve([sock]) for server, sock in pairs))
        for server in self._servers:
            # uvicorn 0.34 leaves its listeners open if it is stopped while it starts.
            for listener in server.servers:
                listener.close()
            for connection in list(server.server_state.connections):  # Abort late requests.
                connection.transport.abort()
        await asyncio.sleep(0)  # Let them close now, not in a later test's garbage collection.

    def stop(self) -> None:
        for server in self._servers:
            server.should_exit = True


@contextlib.asynccontextmanager
async def served(apps: Mapping[str, Any], ports: Ports) -> AsyncIterator[None]:
    """Serve in this event loop, so that a test can share asyncio events with the apps."""
    servers = Servers(apps, ports)
    task = asyncio.create_task(servers.serve())
    try:
        yield
    finally:
        servers.stop()
        await task


@contextlib.contextmanager
def serving(apps: Mapping[str, Any], parser: str = "auto") -> Iterator[dict[str, str]]:
    """Serve in a thread and yield `{name: url}`. All servers have stopped when the block exits."""
    ports = Ports(apps)
    servers = Servers(apps, ports, parser)
    thread = threading.Thread(target=asyncio.run, args=(servers.serve(),), daemon=True)
    thread.start()
    try:
        yield ports.urls
    finally:
        servers.stop()
        thread.join(10)
        assert not thread.is_alive(), "a server did not end"


def _listening() -> socket.socket:
    # asyncio sets TCP_NODELAY only if `proto` is given. Without it, each call takes 40 ms longer.
    sock = socket.socket(proto=socket.IPPROTO_TCP)
    sock.bind(("127.0.0.1", 0))
    sock.listen(128)
    return sock
