"""An HTTP connection pool for thousands of concurrent calls."""

from __future__ import annotations

import functools
import logging
import math
import time
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from functools import partial
from http.cookiejar import CookieJar, DefaultCookiePolicy
from typing import Any

import httpx
from attrs import define

from quiesce.fsm.ports.secrets import redacted
from quiesce.participants.gym.client import tls
from quiesce.participants.gym.client.http1 import Http1Connection
from quiesce.participants.gym.protocol.reply import UNCOMPRESSED

NEW_CONNECTION = "quiesce.new_connection"  # a request extension that rules out idle connections
TIMEOUT = httpx.Timeout(None, connect=5.0)
# Limits on the idle connections to one server. A later request closes those that have expired.
MAX_IDLE, MAX_IDLE_S = 256, 5.0

_Origin = tuple[str, str, int | None]
# Idle connections, each with the time at which it became idle. The newest is last.
_Idle = deque[tuple[float, httpx.AsyncBaseTransport]]


class Connections(httpx.AsyncBaseTransport):
    """An httpx transport that reuses the most recently used idle connection.

    It replaces httpx's own pool, whose cost per request is quadratic: with 100 idle connections, a
    request takes 40 ms of CPU time. It never uses a proxy, because the servers are in the cluster.

    Args:
        retries: How often to repeat a failed attempt to connect.
        sockets: By URL, the path of the Unix socket that its server listens on.
        keep_idle: Whether to reuse a connection however long it was idle, as our own servers allow.

    Raises:
        ValueError: A TLS file is invalid.
    """

    def __init__(
        self, *, retries: int = 0, sockets: Mapping[str, str] | None = None, keep_idle: bool = False
    ) -> None:
        tls.check()
        self._retries, self._keep_idle = retries, keep_idle
        self._sockets = {_origin(httpx.URL(url)): path for url, path in (sockets or {}).items()}
        self._idle: dict[_Origin, _Idle] = defaultdict(deque)
        self._answered = set[_Origin]()
        self._closed = False

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request on an idle or new connection, which is pooled when the body is closed."""
        origin = _origin(request.url)
        idle = self._idle[origin]
        reused = idle and not request.extensions.get(NEW_CONNECTION)
        since_s, connection = idle.pop() if reused else (math.inf, self._new_connection(origin))
        try:
            if not self._keep_idle and since_s < time.monotonic() - MAX_IDLE_S:
                await connection.aclose()  # its server may be about to close it
            response = await connection.handle_async_request(request)
        except BaseException as error:
            await connection.aclose()
            if isinstance(error, httpx.TransportError):
                tls.explain(error, request.url.scheme, answered=origin in self._answered)
            raise
        self._answered.add(origin)
        assert isinstance(response.stream, httpx.AsyncByteStream)
        give_back = partial(self._take_back, idle, connection)
        response.stream = _Lent(response.stream, give_back, connection.aclose)
        return response

    async def aclose(self) -> None:
        """Close the idle connections. Those with a call in flight are closed when it ends."""
        self._closed = True
        for idle in self._idle.values():
            while idle:
                await idle.pop()[1].aclose()

    def _new_connection(self, origin: _Origin) -> httpx.AsyncBaseTransport:
        return Http1Connection(tls.for_calls, self._sockets.get(origin), self._retries)

    async def _take_back(self, idle: _Idle, connection: httpx.AsyncBaseTransport) -> None:
        """Return a connection to the pool, and close those that are surplus or idle too long."""
        now_s = time.monotonic()
        idle.append((now_s, connection))
        most = 0 if self._closed else MAX_IDLE
        # Other tasks may take all remaining connections while one is being closed.
        while idle and (len(idle) > most or idle[0][0] < now_s - MAX_IDLE_S):
            await idle.popleft()[1].aclose()


@define
class _Lent(httpx.AsyncByteStream):
    """A response body that returns its connection to the pool when it is closed.

    The connection is dropped if the body was not read to its end.
    """

    _stream: httpx.AsyncByteStream
    _give_back: Callable[[], Awaitable[None]] | None
    _drop: Callable[[], Awaitable[None]]

    async def __aiter__(self) -> AsyncIterator[bytes]:
        try:
            async for piece in self._stream:
                yield piece
        except BaseException:
            await self.aclose()
            raise

    async def aclose(self) -> None:
        """Close the body, and return its connection to the pool unless closing fails."""
        give_back, self._give_back = self._give_back, None
        if give_back is None:
            return
        try:
            await self._stream.aclose()
        except BaseException:
            await self._drop()
            raise
        await give_back()


class Caller:
    """A minimal HTTP client for the trainer's requests to servers.

    A save sends several requests to every server while rollouts wait. The cookies, redirects and
    authentication of httpx's client would take longer than the rest of such a request.
    """

    def __init__(self, transport: httpx.AsyncBaseTransport, authorization: bytes | None) -> None:
        self.transport = transport
        self._headers: dict[str, Any] = {"content-type": "application/json", **UNCOMPRESSED}
        if authorization is not None:
            self._headers["authorization"] = authorization

    async def request(
        self, method: str, url: str, body: bytes | None, **headers: str
    ) -> httpx.Response:
        """Send a request and read its complete response. Raises httpx.RequestError."""
        more = {"timeout": TIMEOUT.as_dict()}
        request = httpx.Request(
            method, parsed(url), headers=self._headers | headers, content=body, extensions=more
        )
        answer = await self.transport.handle_async_request(request)
        answer.request = request
        try:
            await answer.aread()
        finally:
            await answer.aclose()
        return answer


def _redact(record: logging.LogRecord) -> bool:
    """Remove secrets from a log record's message. As a logging filter, it passes all records."""
    record.msg, record.args = redacted(record.getMessage()), None
    return True


# At INFO these libraries log every request's URL with its password, also for loops' own clients.
for _library in ("httpx", "httpx2"):
    logging.getLogger(_library).addFilter(_redact)


def with_login(request: httpx.Request) -> httpx.Request:
    """Send the user and password of the request's URL as basic authentication, as a client does."""
    url = request.url
    if url.username or url.password:
        return next(httpx.BasicAuth(url.username, url.password).auth_flow(request))
    return request


def no_cookies() -> CookieJar:
    """Return a jar that stores no cookies, so that a shared client does not leak them to others."""
    return CookieJar(DefaultCookiePolicy(allowed_domains=[]))


def _origin(url: httpx.URL) -> _Origin:
    return url.scheme, url.host, url.port


# Each server has only a few URLs, and parsing one takes a tenth of a request.
parsed = functools.cache(httpx.URL)
