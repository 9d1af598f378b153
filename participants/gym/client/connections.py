"""HTTP connections for thousands of calls at the same time."""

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

NEW_CONNECTION = "quiesce.new_connection"  # extension of a request that takes no idle one
TIMEOUT = httpx.Timeout(None, connect=5.0)
# Idle connections of one server. Those that are idle for longer are closed with a later request.
MAX_IDLE, MAX_IDLE_S = 256, 5.0

_Origin = tuple[str, str, int | None]
_Idle = deque[tuple[float, httpx.AsyncBaseTransport]]  # since when, in seconds; the newest is last


class Connections(httpx.AsyncBaseTransport):
    """As httpx's own transport, whose pool looks at all its connections with each request, and for
    each idle one at all of them again: with 100 idle ones a request takes 40 ms of CPU time. Here
    each connection is a pool of its own, and whoever needs one takes the one that was used last.

    retries: of connecting. sockets: by URL, the path of the Unix socket that its server listens on.
    keep_idle: reuse a connection however long it was idle, as our own servers allow.
    Servers are neighbours: never through a proxy. Raises ValueError for wrong files of TLS.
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
        origin = _origin(request.url)
        idle = self._idle[origin]
        reused = idle and not request.extensions.get(NEW_CONNECTION)
        since_s, connection = idle.pop() if reused else (math.inf, self._connection(origin))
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
        """Close what is idle. Calls under way go on, and their connections are closed then."""
        self._closed = True
        for idle in self._idle.values():
            while idle:
                await idle.pop()[1].aclose()

    def _connection(self, origin: _Origin) -> httpx.AsyncBaseTransport:
        return Http1Connection(tls.for_calls, self._sockets.get(origin), self._retries)

    async def _take_back(self, idle: _Idle, connection: httpx.AsyncBaseTransport) -> None:
        now_s = time.monotonic()
        idle.append((now_s, connection))
        most = 0 if self._closed else MAX_IDLE
        # Closing one takes a while, in which others may take all that is left.
        while idle and (len(idle) > most or idle[0][0] < now_s - MAX_IDLE_S):
            await idle.popleft()[1].aclose()


@define
class _Lent(httpx.AsyncByteStream):
    """The body of a reply; its connection is free again when it is closed. One whose reply nobody
    waits for to the end is dropped."""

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
    """For messages to servers, of which a save sends several to every one while rollouts wait: what
    httpx's client does for web pages (cookies, redirects, logins) takes longer than the whole rest
    of such a request."""

    def __init__(self, transport: httpx.AsyncBaseTransport, authorization: bytes | None) -> None:
        self.transport = transport
        self._headers: dict[str, Any] = {"content-type": "application/json", **UNCOMPRESSED}
        if authorization is not None:
            self._headers["authorization"] = authorization

    async def request(
        self, method: str, url: str, body: bytes | None, **headers: str
    ) -> httpx.Response:
        """The whole answer. Raises httpx.RequestError."""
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
    record.msg, record.args = redacted(record.getMessage()), None
    return True


# At INFO they log the URL of every request with its password, also for clients that loops make.
for _library in ("httpx", "httpx2"):
    logging.getLogger(_library).addFilter(_redact)


def with_login(request: httpx.Request) -> httpx.Request:
    """Send the user and password of the request's URL as basic authentication, as a client does."""
    url = request.url
    if url.username or url.password:
        return next(httpx.BasicAuth(url.username, url.password).auth_flow(request))
    return request


def no_cookies() -> CookieJar:
    """For a client that many share: one's cookies must not go out with another's call."""
    return CookieJar(DefaultCookiePolicy(allowed_domains=[]))


def _origin(url: httpx.URL) -> _Origin:
    return url.scheme, url.host, url.port


# Each server has only a few URLs, and parsing one takes a tenth of a request.
parsed = functools.cache(httpx.URL)
