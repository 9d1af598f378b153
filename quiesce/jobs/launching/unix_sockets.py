"""How the servers of a job on one machine reach each other.

The supervisor unpickles this, so it must not import the engine or anything else of the trainer.
"""

from __future__ import annotations

import hashlib
from functools import lru_cache
from pathlib import Path

import httpx
from attrs import frozen

from quiesce.jobs.launching.servers import redirected
from quiesce.participants.gym.client.connections import ConnectionPool
from quiesce.servers.http.asgi import App
from quiesce.servers.http.listening import UNIX

_ORIGIN = "http://server"


@frozen
class UnixSockets:
    """The `ServerNetwork` of a job on one machine."""

    folder: Path

    def path_of(self, server: str) -> str:
        """Return the path of the named server's Unix socket."""
        return str(self.folder / hashlib.sha256(server.encode()).hexdigest()[:16])

    def runs_here(self, server: str) -> bool:  # noqa: ARG002
        """Return True, because the servers of a job on one machine never move."""
        return True

    def listener_of(self, server: str, app: App) -> tuple[App, str, int]:
        """Return the arguments of `serve`: the app, "unix:PATH" as the host, and an unused port."""
        return app, UNIX + self.path_of(server), 0

    def transport_to(self, server: str) -> httpx.AsyncBaseTransport:
        """Return a transport that sends every request to the named server's socket."""
        return _ToSocket(self.path_of(server))


@lru_cache(maxsize=256)
def _socket_url(raw_path: bytes) -> httpx.URL:
    return httpx.URL(_ORIGIN, raw_path=raw_path)


class _ToSocket(httpx.AsyncBaseTransport):
    def __init__(self, path: str) -> None:
        self._inner = ConnectionPool(sockets={_ORIGIN: path})

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send the request to the Unix socket, whichever host its URL names."""
        url = _socket_url(request.url.raw_path)
        return await self._inner.handle_async_request(redirected(request, url))

    async def aclose(self) -> None:
        await self._inner.aclose()
