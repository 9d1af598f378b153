"""Decides who may call a server: bearer tokens, host names and web pages (SECURITY.md).

All checks happen before any of the body is read.
"""

from __future__ import annotations

import functools
import hmac
import socket
from collections.abc import Iterable
from typing import Any

from starlette.requests import Request

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http.asgi import (
    App,
    address_of,
    error_response,
    host_of,
    is_loopback,
)
from quiesce.util.secrets import bearer

OTHER_TOKEN = (
    "The bearer token is missing or wrong. Start the caller and this server with the same token."
)
# Only browsers send these. No web page may call these routes, not even the server's own.
_BROWSER_HEADERS = ("origin", "sec-fetch-site")

_PASSED = "quiesce.same_origin"  # marks the scope of a request that has passed the check
_ADVICE = "give quiesce.gym.serve its host in `names`"
_OWN = (b"same-origin", b"none")  # "none" is a typed address or a bookmark
# An attacker cannot register a name below these domains and point it at 127.0.0.1.
_RESERVED_DOMAINS = ("localhost", "local", "internal", "svc")
_DEFAULT_PORT = {"http": ":80", "https": ":443"}

# -- bearer tokens ---------------------------------------------------------------------------------


class Admission:
    """Checks that a request has the bearer token or, if `token` is None, comes from this host.

    Raises ValueError if the token cannot be sent in a header. The error calls it `argument`.
    """

    def __init__(self, token: str | None, argument: str = "token") -> None:
        self._secret = bearer(token, argument)  # the expected authorization header

    def check(self, request: Request, remote_error: str) -> None:
        """Refuse a browser with `foreign`, and a wrong token with `unauthorized` (W26, W27).

        Args:
            remote_error: The error message for callers on other hosts, if the server has no token.
        """
        if any(name in request.headers for name in _BROWSER_HEADERS):
            raise Refused(
                wire.FOREIGN,
                "the request has a browser's headers, and a web page may not call this server",
            )
        if self._secret is not None:
            if not _has_token(request, self._secret):
                raise Refused(wire.UNAUTHORIZED, OTHER_TOKEN)
        elif request.client is not None:  # a Unix socket has neither address nor name
            if not is_loopback(request.client.host):
                raise Refused(wire.UNAUTHORIZED, remote_error)
            if not _has_loopback_host(request):
                why = "without a token, call this server by its loopback address"
                raise Refused(wire.FOREIGN, why)


def _has_token(request: Request, secret: bytes) -> bool:
    """Return whether the request's only Authorization header equals `secret`."""
    header = _single_header(b"authorization", request)
    # Compare bytes, because `compare_digest` raises for strings that are not ASCII.
    return header is not None and hmac.compare_digest(header, secret)


def _has_loopback_host(request: Request) -> bool:
    """Return whether the Host header is a loopback host, which rules out DNS rebinding."""
    authority = _single_header(b"host", request)
    return authority is not None and is_loopback(host_of(authority.decode("latin-1")))


def _single_header(header: bytes, request: Request) -> bytes | None:
    """Return a header's value, or None if it is absent or repeated.

    If it is repeated, another component might use the other value.
    """
    values = [value for name, value in request.scope["headers"] if name == header]
    return values[0] if len(values) == 1 else None


# -- web pages -------------------------------------------------------------------------------------


class SameOrigin:
    """ASGI middleware that refuses cross-origin requests without reading their bodies.

    Only the server's own pages and those of the hosts in `names` are allowed (W27). A browser lets
    any page send requests to this host and its network, but names their origin in headers. Other
    clients do not send these headers, and are let through.

    Each server wraps itself in one without `names`, because any ASGI server may run it. `serve`
    adds another that has the names, so only the outermost one checks.

    Args:
        names: The hosts whose pages are allowed, and by which the server may be called. A name
            without a port allows all ports.
        loopback: Whether the server listens on a loopback address. The Host header is then checked
            too, because a page can point its own name there and become same-origin (DNS rebinding).
    """

    def __init__(self, app: App, names: Iterable[str] = (), *, loopback: bool = False) -> None:
        listed = (names,) if isinstance(names, str) else names
        self._names = frozenset(name.rpartition("://")[2].rstrip("/").lower() for name in listed)
        self._app, self._loopback = app, loopback

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "lifespan" and _PASSED not in scope:
            try:
                self._check(scope)
            except Refused as refusal:
                await _reject(refusal, scope, receive, send)
                return
            scope[_PASSED] = True
        await self._app(scope, receive, send)

    def _check(self, scope: Any) -> None:
        """Raise Refused(foreign) if the request's host or origin is not allowed."""
        headers = dict(scope["headers"])
        host, origin = headers.get(b"host"), headers.get(b"origin")
        site = headers.get(b"sec-fetch-site")
        if self._loopback and host is not None and not _is_local(host):
            self._check_name(_text(host))
        if origin is not None:
            self._check_origin(_text(origin), _text(host or b""), site, scope.get("scheme"))
        elif site is not None and site not in _OWN:
            why = "another web page may not use this server: type its address into the browser"
            raise Refused(wire.FOREIGN, why)

    def _check_name(self, host: str) -> None:
        """Raise Refused(foreign) unless the host is one of the configured names."""
        if not self._is_listed(host):
            why = (
                f"{host[:200]!r} is not a known name of this machine. Call it localhost, or "
                f"{_ADVICE}"
            )
            raise Refused(wire.FOREIGN, why)

    def _check_origin(self, origin: str, host: str, site: bytes | None, scheme: Any) -> None:
        """Check the origin. Sec-Fetch-Site takes precedence over Host, which a proxy may change."""
        kind, _, authority = origin.partition("://")
        if site is None:
            same = authority == host.removesuffix(_DEFAULT_PORT.get(kind, ""))
            own = same and (kind == "https" or scheme not in ("https", "wss"))
        else:
            own = site in _OWN
        if not (own or self._is_listed(authority)):
            why = f"a page of {origin[:200]!r} may not use this server: if it is yours, {_ADVICE}"
            raise Refused(wire.FOREIGN, why)

    def _is_listed(self, authority: str) -> bool:
        """Return whether the host, with or without its port, is a configured name."""
        return authority in self._names or host_of(authority) in self._names


async def _reject(refusal: Refused, scope: Any, receive: Any, send: Any) -> None:
    """Send the refusal as an HTTP error, or close a WebSocket that cannot take one."""
    if scope["type"] == "http" or "websocket.http.response" in scope.get("extensions", ()):
        await error_response(refusal)(scope, receive, send)
    else:
        await send({"type": "websocket.close"})  # closing before accepting results in a 403


def _text(header: bytes) -> str:
    """Decode a header value, and convert it to lower case."""
    return header.decode("latin-1").lower()


@functools.lru_cache(1024)
def _is_local(authority: bytes) -> bool:
    """Return whether a `host[:port]` value is safe from DNS rebinding.

    Safe hosts are IP addresses other than 0.0.0.0 and ::, names without a dot, names in reserved
    domains such as `.local`, and this machine's own name.
    """
    host = host_of(_text(authority)).removesuffix(".")
    if (address := address_of(host)) is not None:
        # 0.0.0.0 reaches this host, and browsers do not report the origin of requests to it.
        return not address.is_unspecified
    last = host.rpartition(".")[2]
    return last in (host, *_RESERVED_DOMAINS) or host == socket.gethostname().lower()
