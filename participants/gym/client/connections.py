"""An HTTP/1.1 connection pool for thousands of concurrent calls, and a minimal client for it.

Connections work directly on asyncio. They have the timeouts and errors of httpx's own transport,
whose pool, locks and layers for other event loops more than double the CPU time of a request.
"""

from __future__ import annotations

import asyncio
import errno
import functools
import logging
import math
import select
import ssl
import time
import weakref
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from functools import partial
from http.cookiejar import CookieJar, DefaultCookiePolicy
from socket import SO_KEEPALIVE, SO_SNDBUF, SOL_SOCKET
from typing import Any

import h11
import httpx
from attrs import define

from quiesce.participants.gym.client import plain_http, tls
from quiesce.util import portable
from quiesce.util.reply import UNCOMPRESSED
from quiesce.util.secrets import redacted

NEXT_ADDRESS_S = 0.25  # the delay before a host's next address is tried in parallel
RETRY_PAUSE_S = 0.5  # before the second retry of connecting; it doubles for each further one
JOINED_BYTES = 1 << 18  # A body up to this size is copied, to be sent together with its head.
WRITE_BYTES = 1 << 20  # at once, because asyncio copies all that the socket does not take
MAX_UNREAD_CHUNKS = 4  # beyond this, reading pauses until the consumer catches up
# A run is one request that may take hours, and a machine that loses power does not close its
# connections. Without TCP keepalive the caller would wait forever, even after that machine is back
# at the same address. The first probe that the rebooted machine receives ends the call, so probes
# are frequent.
KEEP_ALIVE = (
    (SOL_SOCKET, SO_KEEPALIVE, 1),
    *portable.tcp_options(
        TCP_KEEPIDLE=5,
        TCP_KEEPINTVL=5,
        TCP_KEEPCNT=11,
        TCP_USER_TIMEOUT=60_000,  # ms; no probes are sent while data is unacknowledged
    ),
)

NEW_CONNECTION = "quiesce.new_connection"  # a request extension that rules out idle connections
# A request extension: a function to call whenever the server refuses a connection. It raises to
# rule out a retry.
ON_REFUSED = "quiesce.on_refused"
TIMEOUT = httpx.Timeout(None, connect=5.0)
# Limits on the idle connections to one server. A later request closes those that have expired.
# Many servers close theirs after 5 s, and a request that meets that close may have been received.
MAX_IDLE, MAX_IDLE_S = 256, 4.0

_Origin = tuple[str, str, int | None]
# Idle connections, each with the time at which it became idle. The newest is last.
_Idle = deque[tuple[float, httpx.AsyncBaseTransport]]

# Each server has only a few URLs, and parsing one takes a tenth of a request.
_parse_url = functools.cache(httpx.URL)
_PLAIN_REQUEST = h11.Request(method="GET", target="/", headers=[("host", "any")])

# -- one connection --------------------------------------------------------------------------------


class Http1Connection(httpx.AsyncBaseTransport):
    """One connection to one server, opened when it is needed. After an error, the caller closes it.

    Args:
        tls: Returns the context for https.
        socket: The path of the Unix socket that the server listens on.
        retries: How often to repeat a failed attempt to connect.
    """

    def __init__(
        self, tls: Callable[[], ssl.SSLContext], socket: str | None = None, retries: int = 0
    ) -> None:
        self._tls, self._socket, self._retries = tls, socket, retries
        self._protocol: _Protocol | None = None

    @property
    def is_spent(self) -> bool:
        """Whether the connection was opened, and cannot take another request."""
        return self._protocol is not None and not self._protocol.is_reusable()

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Return the response as soon as its head has arrived. Raises httpx.TransportError."""
        timeouts = request.extensions.get("timeout", {})
        if self._protocol is None or self.is_spent:
            await self.aclose()
            self._protocol = await self._connect(request, timeouts.get("connect"))
        return await self._protocol.exchange(request, timeouts)

    async def aclose(self) -> None:
        protocol, self._protocol = self._protocol, None
        if protocol is not None:
            protocol.transport.abort()

    async def _connect(self, request: httpx.Request, timeout_s: float | None) -> _Protocol:
        """Open the connection, retrying with backoff if that fails."""
        url = request.url
        if url.scheme not in ("http", "https"):
            raise httpx.UnsupportedProtocol("The URL must begin with http:// or https://.")
        for retry in range(self._retries):
            try:
                return await self._connect_once(url, timeout_s)
            except (httpx.ConnectError, httpx.ConnectTimeout) as error:
                if ON_REFUSED in request.extensions and is_refusal(error):
                    request.extensions[ON_REFUSED]()
                await asyncio.sleep(RETRY_PAUSE_S * 2 ** (retry - 1) if retry else 0)
        return await self._connect_once(url, timeout_s)

    async def _connect_once(self, url: httpx.URL, timeout_s: float | None) -> _Protocol:
        """Try once to connect, and convert a failure to the matching httpx error."""
        try:
            async with asyncio.timeout(timeout_s):
                return await self._open(url)
        except TimeoutError as error:
            raise httpx.ConnectTimeout(_reason(error)) from error
        except OSError as error:
            raise httpx.ConnectError(_reason(error)) from error

    async def _open(self, url: httpx.URL) -> _Protocol:
        """Open the Unix socket or a TCP connection with keep-alive, using TLS for https."""
        loop, host = asyncio.get_running_loop(), url.raw_host.decode("ascii")
        tls = self._tls() if url.scheme == "https" else None
        if self._socket is not None:
            transport, protocol = await loop.create_unix_connection(
                _Protocol, self._socket, ssl=tls, server_hostname=host if tls else None
            )
            if not transport.is_closing():  # Unlike TCP's, this buffer does not grow by itself.
                transport.get_extra_info("socket").setsockopt(SOL_SOCKET, SO_SNDBUF, WRITE_BYTES)
            return protocol
        port = url.port or (443 if tls else 80)
        # Skip happy eyeballs for an IP address. In asyncio it takes several tasks, and if it is
        # cancelled it leaves the winning socket to the garbage collector.
        delay_s = None if _is_ip_address(host) else NEXT_ADDRESS_S
        transport, protocol = await loop.create_connection(
            _Protocol, host, port, ssl=tls, happy_eyeballs_delay=delay_s
        )
        for option in KEEP_ALIVE if not transport.is_closing() else ():
            transport.get_extra_info("socket").setsockopt(*option)
        return protocol


class _Protocol(asyncio.Protocol):
    """Sends requests and parses responses, with h11 unless they are plain.

    Unlike asyncio's streams, it keeps the data that arrived before an error, such as an early
    refusal.
    """

    transport: asyncio.Transport

    def __init__(self) -> None:
        self._http = h11.Connection(h11.CLIENT, plain_http.MAX_HEAD_BYTES)
        self.is_busy = False  # from the start of a request to the end of its response
        self._unread = deque[bytes]()
        self._changed = asyncio.Event()
        self._is_writable, self._is_lost = True, False
        self._error: Exception | None = None

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self._unread.append(data)
        if len(self._unread) == MAX_UNREAD_CHUNKS:
            self.transport.pause_reading()
        self._changed.set()

    def connection_lost(self, error: Exception | None) -> None:
        self._is_lost, self._error = True, None if self._is_lost else error
        self._changed.set()

    def eof_received(self) -> None:
        self.connection_lost(None)  # asyncio would first wait until everything is sent

    def pause_writing(self) -> None:
        self._is_writable = False

    def resume_writing(self) -> None:
        self._is_writable = True
        self._changed.set()

    def is_reusable(self) -> bool:
        """Return whether the connection is open and idle, with no unexpected data to read."""
        if self._is_lost or self._unread or self.is_busy or self.transport.is_closing():
            return False
        # A busy event loop may not have seen yet that the server closed the connection.
        poll = select.poll()
        poll.register(self.transport.get_extra_info("socket"), select.POLLIN)
        return not poll.poll(0)

    async def exchange(self, request: httpx.Request, timeouts: Mapping[str, Any]) -> httpx.Response:
        """Send a request, and return the response once its head arrives. The body is streamed."""
        self.is_busy = True
        if await self._send_if_plain(request, timeouts.get("write")):
            await self._until_readable(timeouts.get("read"))
            if self._unread and (plain := plain_http.parse_response(self._unread[0])):
                return self._plain_response(plain, timeouts.get("read"))
            # h11 reads a response only after a request. All plain ones have the same effect on it.
            self._http.send(_PLAIN_REQUEST)
            self._http.send(h11.EndOfMessage())
        else:
            try:
                await self._send(request, timeouts.get("write"))
            except h11.LocalProtocolError as error:
                raise httpx.LocalProtocolError(str(error)) from error
        while not isinstance(head := await self.receive(timeouts.get("read")), h11.Response):
            pass  # an informational response
        return httpx.Response(
            head.status_code,
            headers=head.headers.raw_items(),
            stream=_Body(self, self._pieces(timeouts.get("read"))),
            extensions={"http_version": b"HTTP/" + head.http_version, "reason_phrase": head.reason},
        )

    async def _send_if_plain(self, request: httpx.Request, timeout_s: float | None) -> bool:
        if (encoded := plain_http.encode_request(request)) is None:
            return False
        head, body = encoded
        is_short = sum(map(len, body)) <= JOINED_BYTES
        for piece in [b"".join([head, *body])] if is_short else [head, *body]:
            for at in range(0, len(piece), WRITE_BYTES):
                await self._write(memoryview(piece)[at : at + WRITE_BYTES], timeout_s)
        return True

    def _plain_response(
        self, head: plain_http.ResponseHead, timeout_s: float | None
    ) -> httpx.Response:
        data = self._take()[head.head_bytes :]
        stream: httpx.AsyncByteStream
        if len(data) == head.body_bytes:
            self.is_busy = False
            stream = _ReceivedBody(data)
        else:
            stream = _Body(self, self._plain_pieces(data, head.body_bytes, timeout_s))
        extensions = {"http_version": b"HTTP/1.1", "reason_phrase": head.reason}
        response = httpx.Response(
            head.status, headers=head.headers, stream=stream, extensions=extensions
        )
        response.headers.encoding = "ascii"  # httpx would decode them all to find that out.
        return response

    async def _plain_pieces(
        self, data: bytes, size_bytes: int, timeout_s: float | None
    ) -> AsyncIterator[bytes]:
        """Yield a body of `size_bytes` that begins with `data`."""
        left_bytes = size_bytes
        while len(data) < left_bytes:
            left_bytes -= len(data)
            if data:
                yield data
            await self._until_readable(timeout_s)
            if not (data := self._take()):
                raise httpx.RemoteProtocolError(
                    "peer closed connection without sending complete message body "
                    f"(received {size_bytes - left_bytes} bytes, expected {size_bytes})"
                )
        yield data[:left_bytes]
        self.is_busy = len(data) > left_bytes  # Surplus bytes rule out another request.

    async def _pieces(self, timeout_s: float | None) -> AsyncIterator[bytes]:
        while isinstance(event := await self.receive(timeout_s), h11.Data):
            yield bytes(event.data)

    async def _send(self, request: httpx.Request, timeout_s: float | None) -> None:
        """Write the request's head and body to the connection."""
        encode, target = self._http.send, request.url.raw_path
        head = encode(
            h11.Request(method=request.method, target=target, headers=request.headers.raw)
        )
        assert isinstance(request.stream, httpx.AsyncByteStream)
        async for chunk in request.stream:
            await self._write(head + encode(h11.Data(chunk)), timeout_s)
            head = b""
        await self._write(head + encode(h11.EndOfMessage()), timeout_s)

    async def _write(self, data: bytes | memoryview, timeout_s: float | None) -> None:
        """Write with backpressure, ignoring a lost connection.

        The server may have sent a response anyway, so the failure is raised only by reading.
        """
        if data and not self.transport.is_closing():
            self.transport.write(data)
        while not (self._is_writable or self._is_lost):
            await self._wait(timeout_s, httpx.WriteTimeout)

    async def receive(self, timeout_s: float | None) -> object:
        """Return the next event of the response."""
        try:
            while (event := self._http.next_event()) is h11.NEED_DATA:
                await self._until_readable(timeout_s)
                self._http.receive_data(self._take())
        except h11.RemoteProtocolError as error:
            raise httpx.RemoteProtocolError(str(error)) from error
        if event is h11.PAUSED:
            raise httpx.RemoteProtocolError("The server switched to another protocol.")
        if self._http.our_state is h11.DONE and self._http.their_state is h11.DONE:
            self._http.start_next_cycle()
            self.is_busy = bool(self._http.trailing_data[0])
        return event

    async def _until_readable(self, timeout_s: float | None) -> None:
        while not (self._unread or self._is_lost):
            await self._wait(timeout_s, httpx.ReadTimeout)

    def _take(self) -> bytes:
        """Return all unread bytes, or b"" at the end of the connection."""
        if not self._unread and self._error is not None:
            raise httpx.ReadError(_reason(self._error)) from self._error
        if not self._unread and self._http.their_state is h11.SEND_RESPONSE:
            raise httpx.RemoteProtocolError("Server disconnected without sending a response.")
        if len(self._unread) >= MAX_UNREAD_CHUNKS and not self._is_lost:
            self.transport.resume_reading()
        data = b"".join(self._unread)
        self._unread.clear()
        return data

    async def _wait(self, timeout_s: float | None, kind: type[httpx.TimeoutException]) -> None:
        """Wait until the connection is readable, writable or lost. Raise `kind` on a timeout."""
        self._changed.clear()
        if timeout_s is None:
            await self._changed.wait()
            return
        try:
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()
        except TimeoutError:
            raise kind("") from None


class _Body(httpx.AsyncByteStream):
    """A response's body. Closing it before its end closes the connection."""

    def __init__(self, protocol: _Protocol, pieces: AsyncIterator[bytes]) -> None:
        self._protocol = protocol
        self._pieces = pieces

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self._pieces

    async def aclose(self) -> None:
        if self._protocol.is_busy:
            self._protocol.transport.abort()


@define
class _ReceivedBody(httpx.AsyncByteStream):
    """A body that has arrived together with its head, so that its connection is free."""

    data: bytes

    async def __aiter__(self) -> AsyncIterator[bytes]:
        yield self.data


def has_whole_body(response: httpx.Response) -> bool:
    """Return whether a response's body is known to have arrived together with its head."""
    return isinstance(response.stream, _ReceivedBody)


async def read_content(response: httpx.Response) -> bytes:
    """Do what `response.aread()` does, without httpx's decoders if they have nothing to do."""
    stream = response.stream
    if isinstance(stream, _ReceivedBody) and not any(
        name.lower() == b"content-encoding" for name, _ in response.headers.raw
    ):
        response._content = stream.data
        response.is_stream_consumed = response.is_closed = True
    return await response.aread()


class _CompleteRequest(httpx.Request):
    """A request that counts as read, but joins its body only when `content` is used."""

    @functools.cached_property
    def _content(self) -> bytes:  # type: ignore[override]
        assert isinstance(self.stream, httpx.ByteStream)
        return b"".join(self.stream)


def complete_request(
    method: str,
    url: httpx.URL,
    headers: plain_http.Headers,
    body: plain_http.Pieces,
    extensions: Mapping[str, Any],
) -> httpx.Request:
    """Build a request as httpx does from `content`, but faster. `headers` must have no Host."""
    headers = [(b"Host", url.netloc), *headers]
    has_length = b"content-length" in [name.lower() for name, _ in headers]
    size_bytes = sum(map(len, body))
    if not has_length and (size_bytes or method in ("POST", "PUT", "PATCH")):
        headers.append((b"Content-Length", b"%d" % size_bytes))
    stream = plain_http.SplitBody(body)
    return _CompleteRequest(method, url, headers=headers, stream=stream, extensions=extensions)


def _is_ip_address(host: str) -> bool:
    return ":" in host or host.replace(".", "").isdecimal()


def is_refusal(error: BaseException) -> bool:
    """Return whether nothing listens at the server's address, as opposed to a network fault."""
    if not isinstance(error, httpx.ConnectError):
        return False
    while error.__cause__ is not None:
        error = error.__cause__
    if type(error) is OSError and error.errno is None:  # asyncio joins those of several addresses.
        return f"[Errno {errno.ECONNREFUSED}]" in str(error)
    return isinstance(error, ConnectionRefusedError) or not isinstance(error, OSError)


def _reason(error: Exception) -> str:
    """Return the error's message, or its type's name if it has none."""
    return str(error) or type(error).__name__


# -- the pool and a client -------------------------------------------------------------------------


class ConnectionPool(httpx.AsyncBaseTransport):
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
        self._responded = set[_Origin]()
        self._connections = weakref.WeakSet[Http1Connection]()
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
                tls.explain(error, request.url.scheme, has_responded=origin in self._responded)
            raise
        self._responded.add(origin)
        if isinstance(response.stream, _ReceivedBody):
            await self._return_to_pool(idle, connection)
            return response
        assert isinstance(response.stream, httpx.AsyncByteStream)
        give_back = partial(self._return_to_pool, idle, connection)
        response.stream = _PooledBody(response.stream, give_back, connection.aclose)
        return response

    async def aclose(self) -> None:
        """Close the idle connections. Those with a call in flight are closed when it ends."""
        self._closed = True
        for idle in self._idle.values():
            while idle:
                await idle.pop()[1].aclose()

    async def abort(self) -> None:
        """Close all connections, so that the calls in flight fail as if their server had died."""
        self._closed = True
        for connection in list(self._connections):
            await connection.aclose()

    def _new_connection(self, origin: _Origin) -> httpx.AsyncBaseTransport:
        connection = Http1Connection(tls.client_context, self._sockets.get(origin), self._retries)
        self._connections.add(connection)
        return connection

    async def _return_to_pool(self, idle: _Idle, connection: httpx.AsyncBaseTransport) -> None:
        """Return a connection to the pool, and close those that are surplus or idle too long."""
        now_s = time.monotonic()
        idle.append((now_s, connection))
        most = 0 if self._closed else MAX_IDLE
        # Other tasks may take all remaining connections while one is being closed.
        while idle and (len(idle) > most or idle[0][0] < now_s - MAX_IDLE_S):
            await idle.popleft()[1].aclose()


@define
class _PooledBody(httpx.AsyncByteStream):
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


class MinimalClient:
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
        extensions = {"timeout": TIMEOUT.as_dict()}
        pairs = httpx.Headers(self._headers | headers).raw
        request = complete_request(method, _parse_url(url), pairs, [body or b""], extensions)
        response = await self.transport.handle_async_request(request)
        response.request = request
        try:
            await read_content(response)
        finally:
            await response.aclose()
        return response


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
