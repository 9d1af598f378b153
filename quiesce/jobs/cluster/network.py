"""How the processes of a job on a cluster find each other, and whom they admit.

The trainer publishes a table of addresses by server name. Each request carries the job's token, the
id of its sender's relay, and the name of the server that it is meant for.
"""

from __future__ import annotations

import contextlib
import hmac
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import httpx
import msgspec
from attrs import define, field, frozen
from starlette.responses import Response

from quiesce.jobs.launching.servers import redirected
from quiesce.participants.gym.client.connections import TIMEOUT, ConnectionPool
from quiesce.servers.http.asgi import App
from quiesce.storage.disk import durable

HEADER = "x-quiesce-job"
_RAW_HEADER = HEADER.encode()
TABLE_FILE = "addresses.json"


@frozen
class ServerAddress:
    """Where a server listens, and the id of the relay that runs it. No id is used twice."""

    relay: str
    url: str = field(repr=False)


@define
class JobNetwork:
    """One process's view of the job's addresses, and its connections to them.

    Attributes:
        relay: The id of this process's relay, or "trainer".
    """

    relay: str
    _token: str = field(repr=False)
    _addresses: Mapping[str, ServerAddress] = field(factory=dict, init=False)
    _relays: frozenset[str] = field(factory=frozenset, init=False)
    _pools: dict[ServerAddress, ConnectionPool] = field(factory=dict, init=False)
    _read_addresses: Callable[[], Mapping[str, ServerAddress]]

    async def refresh(self) -> None:
        """Adopt the newest table, and fail the calls in flight to addresses that it lacks.

        A node that has lost power closes no connection, so those calls would hang for a minute.
        """
        if (addresses := self._read_addresses()) is not self._addresses:
            self._addresses = addresses
            self._relays = frozenset(address.relay for address in addresses.values())
            for gone in self._pools.keys() - addresses.values():
                await self._pools.pop(gone).abort()

    async def send(self, server: str, request: httpx.Request) -> httpx.Response:
        """Send a request to the named server, whichever host its URL names."""
        await self.refresh()
        if (address := self._addresses.get(server)) is None:
            raise httpx.ConnectError(f"{server} is not running on any node")
        if address not in self._pools:
            self._pools[address] = ConnectionPool()
        outgoing = redirected(request, httpx.URL(address.url, raw_path=request.url.raw_path))
        # The server's check of the Host header needs its real address. `guard` restores this one.
        host = request.headers.get("host", "")
        outgoing.headers[HEADER] = f"{self._token} {self.relay} {server} {host}".rstrip()
        outgoing.headers["host"] = outgoing.url.netloc.decode()
        # An attempt to connect cannot be aborted, so it must end by itself if the node is gone.
        timeouts = {**request.extensions.get("timeout", {}), "connect": TIMEOUT.connect}
        outgoing.extensions = {**request.extensions, "timeout": timeouts}
        response = await self._pools[address].handle_async_request(outgoing)
        if HEADER in response.headers:  # An agent must not take this for the reply of its tool.
            await response.aclose()
            raise httpx.ConnectError(
                f"the request to {server} failed, because that server or its caller has moved "
                "to another node"
            )
        return response

    def transport(self, server_of: Callable[[httpx.URL], str]) -> httpx.AsyncBaseTransport:
        """Return a transport that sends each request to the server that `server_of` names."""
        return _Transport(self, server_of)

    def guard(self, server: str, app: App) -> App:
        """Wrap a server's app, so that only current processes of this job can call it.

        A node that was cut off may keep running after its servers were replaced. They must not
        change a session or overwrite a captured turn.
        """

        async def guarded(scope: Any, receive: Any, send: Any) -> None:
            if scope["type"] == "lifespan":
                await app(scope, receive, send)
                return
            await self.refresh()
            header = dict(scope["headers"]).get(_RAW_HEADER, b"")
            token, relay, target, host = (*header.split(b" ", 3), b"", b"", b"")[:4]
            sender = relay.decode("latin-1")

            async def receive_from_current_sender() -> Any:
                message = await receive()
                return message if sender in self._relays else {"type": "http.disconnect"}

            if scope["type"] != "http":
                await send({"type": "websocket.close"})
            elif not hmac.compare_digest(token, self._token.encode()):
                await _refusal(httpx.codes.UNAUTHORIZED)(scope, receive, send)
            elif sender not in self._relays or target != server.encode():
                await _refusal(httpx.codes.MISDIRECTED_REQUEST)(scope, receive, send)
            else:
                others = (
                    pair for pair in scope["headers"] if pair[0] not in (_RAW_HEADER, b"host")
                )
                scope = {**scope, "headers": [(b"host", host), *others]}
                await app(scope, receive_from_current_sender, send)

        return guarded

    async def aclose(self) -> None:
        while self._pools:
            await self._pools.popitem()[1].aclose()


def _refusal(status: int) -> Response:
    """Return the response to a caller that is not admitted."""
    text = "Only the current processes of its own job may call this server."
    return Response(text, status, {HEADER: "refused", "connection": "close"})


@frozen
class _Transport(httpx.AsyncBaseTransport):
    _network: JobNetwork
    _server_of: Callable[[httpx.URL], str]

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        return await self._network.send(self._server_of(request.url), request)

    async def aclose(self) -> None:
        await self._network.aclose()


class NodeNetwork:
    """The `ServerNetwork` of one relay's servers. The addresses are in a file in `folder`."""

    def __init__(self, folder: Path, relay: str, token: str) -> None:
        self.folder, self._network = folder, JobNetwork(relay, token, self._read_addresses)
        self._fd = -1  # held open, so that the next file cannot get the same inode
        self._addresses: Mapping[str, ServerAddress] = {}

    def write_addresses(self, addresses: Mapping[str, ServerAddress]) -> None:
        """Replace the table that the servers read."""
        new = self.folder / f"{TABLE_FILE}.new"
        new.write_bytes(msgspec.json.encode(addresses))
        new.replace(self.folder / TABLE_FILE)

    def transport_to(self, server: str) -> httpx.AsyncBaseTransport:
        """Return a transport that sends every request to the named server's current address."""
        return self._network.transport(lambda _: server)

    def runs_here(self, server: str) -> bool:
        """Return whether the table still assigns the server to this relay."""
        return self.relay_of(server) == self._network.relay

    def relay_of(self, server: str) -> str | None:
        address = self._read_addresses().get(server)
        return None if address is None else address.relay

    def listener_of(self, server: str, app: App) -> tuple[App, str, int]:
        """Return the app behind the job's token, and the host and port that the table gives it."""
        url = httpx.URL(self._read_addresses()[server].url)
        return self._network.guard(server, app), url.host, url.port or 0

    def _read_addresses(self) -> Mapping[str, ServerAddress]:
        """Return the table. It is the same object as long as the file has not been replaced."""
        path = self.folder / TABLE_FILE
        with contextlib.suppress(OSError):  # The next request tries again.
            if self._fd < 0 or not os.path.samestat(os.fstat(self._fd), os.stat(path)):
                with path.open("rb") as file:
                    self._addresses = msgspec.json.decode(
                        file.read(), type=dict[str, ServerAddress]
                    )
                    old_fd, self._fd = self._fd, os.dup(file.fileno())
                durable.close(old_fd)
        return self._addresses
