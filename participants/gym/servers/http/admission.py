"""Authenticates requests to the control routes and to POST /run (SECURITY.md).

All checks happen before any of the body is read.
"""

from __future__ import annotations

import hmac

from starlette.requests import Request

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.credentials import bearer
from quiesce.participants.gym.servers.http.asgi import host_of, is_loopback

OTHER_TOKEN = (
    "this route needs its bearer token: start the caller and this server with the same one"
)
# Only browsers send these. No web page may call these routes, not even the server's own.
_OF_BROWSERS = ("origin", "sec-fetch-site")


class Admission:
    """Checks that a request has the bearer token or, if `token` is None, comes from this host.

    Raises ValueError if the token cannot be sent in a header. The error calls it `argument`.
    """

    def __init__(self, token: str | None, argument: str = "token") -> None:
        self._secret = bearer(token, argument)  # the expected authorization header

    def check(self, request: Request, without: str) -> None:
        """Refuse a browser with `foreign`, and a wrong token with `unauthorized` (W26, W27).

        Args:
            without: The error message for callers on other hosts, if the server has no token.
        """
        if any(name in request.headers for name in _OF_BROWSERS):
            raise Refused(wire.FOREIGN, "a web page may not call this server")
        if self._secret is not None:
            if not _bears(request, self._secret):
                raise Refused(wire.UNAUTHORIZED, OTHER_TOKEN)
        elif request.client is not None:  # a Unix socket has neither address nor name
            if not is_loopback(request.client.host):
                raise Refused(wire.UNAUTHORIZED, without)
            if not _is_here(request):
                why = "without a token, call this server by its loopback address"
                raise Refused(wire.FOREIGN, why)


def _bears(request: Request, secret: bytes) -> bool:
    """Return whether the request's only Authorization header equals `secret`."""
    given = _only(b"authorization", request)
    # Compare bytes, because `compare_digest` raises for strings that are not ASCII.
    return given is not None and hmac.compare_digest(given, secret)


def _is_here(request: Request) -> bool:
    """Return whether the Host header is a loopback host, which rules out DNS rebinding."""
    authority = _only(b"host", request)
    return authority is not None and is_loopback(host_of(authority.decode("latin-1")))


def _only(header: bytes, request: Request) -> bytes | None:
    """Return a header's value, or None if it is absent or repeated.

    If it is repeated, another component might use the other value.
    """
    given = [value for name, value in request.scope["headers"] if name == header]
    return given[0] if len(given) == 1 else None
