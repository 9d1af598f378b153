"""Gives a sandbox the host's proxy variables, without their credentials.

Snapshots hold a sandbox's output, and on gVisor its memory. So a proxy that needs a password is
replaced with a port inside the sandbox, and the host adds the password to each request.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import ipaddress
import os
import re
import socket
from collections.abc import Iterable
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit

from quiesce.sandboxes.backends import local
from quiesce.sandboxes.backends.failures import warn_once

# These are the variables that Podman passes on.
URL_NAMES = ("http_proxy", "https_proxy", "ftp_proxy", "HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY")
BYPASS_NAMES = ("no_proxy", "NO_PROXY")
# Each variable has a fixed port, because restored processes remember it.
FIRST_PORT = 61080
_DEFAULT_PORTS = {"http": 80, "https": 443}
_HOP_HEADERS = re.compile(rb"(?i)\r\n(connection|proxy-connection|proxy-authorization):[^\r]*")


class Proxies:
    """The proxies of one sandbox.

    Args:
        has_network: A sandbox without a network gets no proxy.
        own_names: The names, besides loopback, that lead to the sandbox itself.

    Attributes:
        env: The variables to set in the sandbox.
        relayed: The proxies that need credentials, by their port in the sandbox.
    """

    def __init__(self, *, has_network: bool, own_names: Iterable[str] = ()) -> None:
        self.env: dict[str, str] = {}
        self.relayed: dict[int, SplitResult] = {}
        self._connections = set[asyncio.Task[None]]()
        for port, name in enumerate(URL_NAMES if has_network else (), FIRST_PORT):
            if value := os.environ.get(name):
                self._add(name, value, port)
        if self.env:
            # The gateway's URL has a key, which must not go to a proxy.
            inside = ["localhost", "127.0.0.1", *own_names]
            for name, other in zip(BYPASS_NAMES, reversed(BYPASS_NAMES), strict=True):
                listed = os.environ.get(name) or os.environ.get(other, "")
                names = dict.fromkeys(filter(None, [*listed.split(","), *inside]))
                self.env[name] = "*" if listed == "*" else ",".join(names)

    def _add(self, name: str, value: str, port: int) -> None:
        try:
            url = urlsplit(value if "://" in value else f"http://{value}")
            is_valid = url.hostname and url.port != 0 and value.count("@") == url.netloc.count("@")
        except ValueError:
            is_valid = False
        if not is_valid:
            why = "it is not a valid URL"
        elif _is_loopback(url.hostname or ""):
            why = "they must not reach the host's loopback"
        elif "@" not in value:
            self.env[name] = value
            return
        elif url.scheme in _DEFAULT_PORTS:
            self.env[name] = f"http://127.0.0.1:{port}"
            self.relayed[port] = url
            return
        else:
            why = "only an HTTP proxy's password can be kept out of snapshots"
        warn_once(f"Sandboxes do not get {name}, because {why}. Set it to another proxy.")

    async def dial(self, port: int) -> socket.socket:
        """Return a connection to what a port of the sandbox stands for."""
        if port not in self.relayed:
            return await local.dial_loopback(port)
        ours, theirs = socket.socketpair()
        theirs.setblocking(False)
        connection = asyncio.create_task(_forward(ours, self.relayed[port]))
        self._connections.add(connection)
        connection.add_done_callback(self._connections.discard)
        connection.add_done_callback(lambda _: ours.close())
        return theirs

    async def aclose(self) -> None:
        """Close the connections to the proxies."""
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)


def _is_loopback(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return address.is_loopback or address.is_unspecified


async def _forward(client: socket.socket, proxy: SplitResult) -> None:
    """Send a connection's first request to the proxy with credentials, and then copy its bytes."""
    with (
        contextlib.suppress(OSError, EOFError, asyncio.LimitOverrunError),
        contextlib.ExitStack() as stack,
    ):
        from_client, to_client = await asyncio.open_connection(sock=client)
        stack.callback(to_client.transport.abort)
        head = await from_client.readuntil(b"\r\n\r\n")
        if head.split()[:1] == [b"TRACE"]:  # Its response would repeat the credentials.
            return
        from_proxy, to_proxy = await asyncio.open_connection(
            proxy.hostname, proxy.port or _DEFAULT_PORTS[proxy.scheme], ssl=proxy.scheme == "https"
        )
        stack.callback(to_proxy.transport.abort)
        to_proxy.write(_authorized(head, proxy))
        uploading = asyncio.create_task(_copy(from_client, to_proxy))
        stack.callback(uploading.cancel)
        await _copy(from_proxy, to_client)
        to_client.close()
        await to_client.wait_closed()


def _authorized(head: bytes, proxy: SplitResult) -> bytes:
    """Add credentials to a request, and make it the last one, as later ones would lack them."""
    login = unquote_to_bytes(f"{proxy.username}:{proxy.password or ''}")
    lines = [
        _HOP_HEADERS.sub(b"", head).removesuffix(b"\r\n\r\n"),
        b"Proxy-Authorization: Basic " + base64.b64encode(login),
    ]
    if not head.startswith(b"CONNECT "):
        lines.append(b"Connection: close")
    return b"\r\n".join(lines) + b"\r\n\r\n"


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while piece := await reader.read(local.PIECE_BYTES):
            writer.write(piece)
            await writer.drain()
        if writer.can_write_eof():
            writer.write_eof()
