"""Records the HTTP calls that any client makes over a blocking socket, and notices all other use.

A request belongs to the run that writes it, whichever run opened the connection. It is answered
when the client begins to read, because only then has the client set its read timeout.

A connection to a server of the job is put off until something needs it. A tool's address need not
exist, and a replay must not depend on the model server. Other connections, such as a database
driver's, still work. A recorded step runs outside its run, and `connections` checks it.
"""

from __future__ import annotations

import contextlib
import functools
import http.client
import io
import socket
import ssl
import sys
import traceback
import weakref
from collections.abc import Iterator
from contextvars import Context, ContextVar
from typing import Any

import httpx
from attrs import define, field

from quiesce.models.apis.prompts import messages_key
from quiesce.replay import callers, other_hosts
from quiesce.replay.context import CURRENT
from quiesce.replay.event_stream import EventStream, stream_of
from quiesce.replay.patches import http_bytes
from quiesce.replay.patches.http_bytes import RequestReader
from quiesce.replay.patches.httpx_clients import transport_of
from quiesce.replay.patches.late_imports import PatchingFinder
from quiesce.replay.patches.replacing import host_and_port, replace

# not AF_UNIX, which the event loop uses to wake itself
_NETWORKS = (socket.AF_INET, socket.AF_INET6)
_HTTP_CLIENTS = ("http.client", "urllib3.connection")
_REQUEST = ContextVar[tuple[Any, Any]]("quiesce_url_and_body", default=("", None))


@define
class _Exchange:
    """A socket's latest request until it is answered, and then what is unread of the response."""

    call: RequestReader | None
    response: io.BytesIO = field(factory=io.BytesIO)
    stream: EventStream | None = None  # the rest of the response, if it is a stream


_POSTPONED = weakref.WeakKeyDictionary[socket.socket, Any]()  # the address that `connect` was given
_EXCHANGES = weakref.WeakKeyDictionary[socket.socket, _Exchange]()
# A run's new connections, which are not noted yet because they may carry only a recorded call.
_UNUSED = weakref.WeakSet[socket.socket]()


@functools.cache
def install() -> None:
    """Patch the socket methods that connect, send and receive."""
    for kind in (socket.socket, ssl.SSLSocket):
        replace((kind, "connect", _connect), (kind, "send", _send), (kind, "sendall", _send))
        replace((kind, "recv", _recv), (kind, "recv_into", _recv_into))
    replace(
        (socket, "getaddrinfo", _getaddrinfo),
        (socket.socket, "sendmsg", _sendmsg),
        (socket.socket, "sendfile", _sendfile),
        (socket.socket, "getpeername", _getpeername),
        (socket.socket, "shutdown", _shutdown),
        (socket.socket, "close", _close),
        (ssl.SSLContext, "wrap_socket", _wrap_socket),
        (ssl.SSLSocket, "do_handshake", _when_connected),
        (ssl.SSLSocket, "getpeercert", _when_connected),
        (ssl.SSLObject, "write", _write),
        (http.client.HTTPConnection, "request", _request),
    )
    PatchingFinder({"urllib3": _patch_urllib3}).install()
    _patch_urllib3(sys.modules.get("urllib3"))


def _patch_urllib3(module: Any) -> None:
    if hasattr(module, "HTTPConnectionPool"):
        replace((module.HTTPConnectionPool, "urlopen", _request))


# -- connecting ------------------------------------------------------------------------------------


def _getaddrinfo(real: Any) -> Any:
    """Leave the name of a job's server unresolved, so that `connect` recognizes it."""

    def getaddrinfo(host: Any, port: Any, *args: Any, **options: Any) -> Any:
        if not http_bytes.is_server_of_run(host, port):
            with _noting_unreached_model(host):
                return real(host, port, *args, **options)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return [(family, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port))]

    return getaddrinfo


def _connect(real: Any) -> Any:
    def connect(self: socket.socket, address: Any) -> None:
        is_host = isinstance(address, tuple) and len(address) > 1
        if is_host and _can_record(self) and http_bytes.is_server_of_run(*address[:2]):
            _POSTPONED[self] = address
            return
        is_in_run = CURRENT.get() is not None
        may_call_model = is_in_run and _can_record(self) and _is_called_by_http_client()
        if not may_call_model:
            _note_use(self, address)  # A dry replay stops here, before it connects.
        try:
            with _noting_unreached_model(address[0] if is_host else address):
                real(self, address)
        except OSError:
            _note_use(self, address)
            raise
        if may_call_model:
            _UNUSED.add(self)

    return connect


@contextlib.contextmanager
def _noting_unreached_model(host: Any) -> Iterator[None]:
    """Note a call to another host's model that fails before it can be recorded."""
    caller = callers.LIVE.get(callers.recording_run())
    if caller and caller.unreached and (body := _unsent_model_request()):
        caller.unreached.pop(messages_key(body), None)
    try:
        yield
    except OSError as error:
        if caller and (body := _unsent_model_request()):
            caller.unreached[messages_key(body)] = f"{host} ({error})"
        raise


def _unsent_model_request() -> bytes | None:
    """Return the body of the model call for which http.client or urllib3 is connecting, if any."""
    url, body = _REQUEST.get()
    body = body.encode(errors="replace") if isinstance(body, str) else body
    path = str(url).partition("?")[0]
    return body if isinstance(body, bytes) and other_hosts.is_model_call(path, body) else None


def _request(real: Any) -> Any:
    """Wrap a client's method that takes a request, and connects before it writes any of it."""

    def request(self: Any, method: Any, url: Any, body: Any = None, *args: Any, **more: Any) -> Any:
        before = _REQUEST.set((url, body))
        try:
            return real(self, method, url, body, *args, **more)
        finally:
            _REQUEST.reset(before)

    return request


def _can_record(connection: socket.socket) -> bool:
    return (
        connection.getblocking()
        and connection.family in _NETWORKS
        and connection.type == socket.SOCK_STREAM
    )


def _connect_now(connection: socket.socket) -> None:
    """Make the connection that was put off, if there is one."""
    if (address := _POSTPONED.pop(connection, None)) is None:
        return
    timeout_s = connection.gettimeout()
    connection.settimeout(timeout_s or None)  # It was blocking when the client connected it.
    try:
        Context().run(connection.connect, address)
    finally:
        connection.settimeout(timeout_s)


def _when_connected(real: Any) -> Any:
    def method(self: socket.socket, *args: Any, **options: Any) -> Any:
        _connect_now(self)
        return real(self, *args, **options)

    return method


def _wrap_socket(real: Any) -> Any:
    def wrap_socket(self: ssl.SSLContext, sock: Any, *args: Any, **options: Any) -> Any:
        address = _POSTPONED.pop(sock, None)
        with _noting_unreached_model(options.get("server_hostname")):
            wrapped = real(self, sock, *args, **options)
        if address is not None:
            _POSTPONED[wrapped] = address
        if sock in _UNUSED:
            _UNUSED.discard(sock)
            _UNUSED.add(wrapped)
        return wrapped

    return wrap_socket


def _getpeername(real: Any) -> Any:
    return lambda self: _POSTPONED.get(self) or real(self)


def _shutdown(real: Any) -> Any:
    return lambda self, how: None if self in _POSTPONED else real(self, how)


def _close(real: Any) -> Any:
    """Wrap `close` to deliver a request whose response the client does not wait for."""

    def close(self: socket.socket) -> None:
        exchange = _EXCHANGES.get(self)
        if exchange and exchange.call and exchange.call.run is callers.recording_run():
            with contextlib.suppress(OSError):
                _answer(self, exchange)
        # A file of the socket, which http.client reads from, closes it again.
        if exchange and exchange.stream and not self._io_refs:  # type: ignore[attr-defined]
            exchange.stream.close()
        if self in _UNUSED:
            _note_use(self, None)
        real(self)

    return close


# -- sending ---------------------------------------------------------------------------------------


def _send(real: Any) -> Any:
    returns_count = real.__name__ == "send"

    def send(self: socket.socket, data: Any, *args: Any, **options: Any) -> Any:
        if _records(self, data):
            return memoryview(data).nbytes if returns_count else None
        return real(self, data, *args, **options)

    return send


def _sendmsg(real: Any) -> Any:
    def sendmsg(self: socket.socket, buffers: Any, *args: Any) -> Any:
        buffers = list(buffers)
        if not (buffers and _records(self, buffers[0])):
            return real(self, buffers, *args)
        return memoryview(buffers[0]).nbytes + sum(map(self.send, buffers[1:]))

    return sendmsg


def _sendfile(real: Any) -> Any:
    def sendfile(self: Any, *args: Any, **options: Any) -> Any:
        if self in _POSTPONED or self in _EXCHANGES or self in _UNUSED:
            return self._sendfile_use_send(*args, **options)
        return real(self, *args, **options)

    return sendfile


def _write(real: Any) -> Any:
    """Wrap the method that encrypts for asynchronous clients, whose sockets show no requests."""

    def write(self: ssl.SSLObject, data: Any) -> Any:
        _note_request(http_bytes.head_of(data), None, is_tls=True)
        return real(self, data)

    return write


def _records(connection: socket.socket, data: Any) -> bool:
    """Take data that is part of a recorded request, or else get ready to send it for real."""
    exchange = _EXCHANGES.get(connection)
    if exchange is not None and exchange.call is not None:
        exchange.response = io.BytesIO(exchange.call.feed(bytes(data)))
        return True
    if head := http_bytes.head_of(data):
        if _begins_call(connection, head):
            return _records(connection, data)
    elif connection in _POSTPONED:  # There is no telling what it asks of the server.
        callers.note_unreadable_request(_peer(connection, None))
    _EXCHANGES.pop(connection, None)
    _note_use(connection, None)
    _connect_now(connection)
    return False


def _begins_call(connection: socket.socket, head: bytes) -> bool:
    """Begin to collect a request if a run records it, or else note that it goes out directly."""
    if not callers.may_be_agent():
        return False
    is_tls = isinstance(connection, ssl.SSLSocket)
    is_postponed = connection in _POSTPONED
    # A real connection has lost its server's name, so the Host header counts too.
    peer = _peer(connection, None)
    addresses = [peer] if is_postponed else [None, peer]
    calls = (RequestReader.open(head, address, is_tls=is_tls) for address in addresses)
    call = min(filter(None, calls), key=lambda each: each.is_for_other_host, default=None)
    if call is not None and call.is_for_other_host and not _is_called_by_http_client():
        call = None  # That connection stays unreadable, so a client that polls it would hang.
    if call is None or not (is_postponed or _can_record(connection)):
        any(_note_request(head, address, is_tls=is_tls) for address in addresses)
        return False
    _EXCHANGES[connection] = _Exchange(call)
    _UNUSED.discard(connection)
    if not call.is_for_other_host:
        with contextlib.suppress(OSError):
            # This makes it readable, for a client that polls before it reads.
            socket.socket.shutdown(connection, socket.SHUT_RD)
    return True


def _is_called_by_http_client() -> bool:
    frames = traceback.walk_stack(sys._getframe())
    return any(frame.f_globals.get("__name__") in _HTTP_CLIENTS for frame, _ in frames)


def _note_request(head: bytes, address: str | None, *, is_tls: bool) -> bool:
    """Note a request that goes out directly, and return whether it is for the job's model."""
    is_suspect = head.startswith(b"POST ") and callers.may_be_agent()
    if is_suspect and (url := http_bytes.url_of(head, address, is_tls=is_tls)) is not None:
        return callers.note_direct_post(url)
    return False


def _note_use(connection: socket.socket, address: Any) -> None:
    """Note that the calling run uses the network outside its journal, if this is an IP socket."""
    _UNUSED.discard(connection)
    scheduler = CURRENT.get()
    if scheduler is not None and connection.family in _NETWORKS:
        peer = _peer(connection, address)
        scheduler.note_own_io(f"uses a connection of its own to {peer}")


def _peer(connection: socket.socket, address: Any) -> str:
    """Return the address that `connect` was given, or the one that the socket is connected to."""
    try:
        host, port, *_ = address if isinstance(address, tuple) else connection.getpeername()
    except (OSError, ValueError):  # the real method reports the error
        return "an unknown address"
    return host_and_port(str(host), port)


# -- receiving -------------------------------------------------------------------------------------


def _recv(real: Any) -> Any:
    def recv(self: socket.socket, *args: Any, **options: Any) -> Any:
        if (exchange := _EXCHANGES.get(self)) is None:
            _before_real_read(self)
            return real(self, *args, **options)
        return _read(self, exchange, *args, **options)

    return recv


def _recv_into(real: Any) -> Any:
    def recv_into(self: socket.socket, buffer: Any, nbytes: int = 0, flags: int = 0) -> Any:
        view = memoryview(buffer).cast("B")
        data = _read(self, _EXCHANGES[self], nbytes or len(view), flags)
        view[: len(data)] = data
        return len(data)

    def choose(self: socket.socket, *args: Any, **options: Any) -> Any:
        if self in _EXCHANGES:
            return recv_into(self, *args, **options)
        _before_real_read(self)
        return real(self, *args, **options)

    return choose


def _before_real_read(connection: socket.socket) -> None:
    if connection in _UNUSED or connection in _POSTPONED:
        _note_use(connection, None)
        _connect_now(connection)


def _read(
    connection: socket.socket, exchange: _Exchange, buflen: int = 1024, flags: int = 0
) -> bytes:
    _answer(connection, exchange)
    response = exchange.response
    if (stream := exchange.stream) is not None and response.tell() == len(response.getvalue()):
        try:
            event = stream.read_blocking()
        except httpx.TransportError as error:
            raise http_bytes.socket_error(error) from error
        response = exchange.response = io.BytesIO(http_bytes.chunk_of(event))
        exchange.stream = stream if event else None
    data = response.read(buflen)
    if flags & socket.MSG_PEEK:
        response.seek(-len(data), io.SEEK_CUR)
    return data


@define
class _OwnConnection:
    """Sends a call to another host's model with the client's own TLS and proxy settings."""

    connection: socket.socket
    raw: bytes
    _is_used: bool = False

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        if self._is_used:  # The server may have closed the socket before a retry or a probe.
            with httpx.Client(verify=getattr(self.connection, "context", True)) as client:
                return client.send(request)
        self._is_used = True
        self.connection.sendall(self.raw)
        with http.client.HTTPResponse(self.connection, method=request.method) as response:
            response.begin()
            headers = [
                (name.encode("latin-1"), value.encode("latin-1"))
                for name, value in response.getheaders()
            ]
            return httpx.Response(response.status, headers=headers, content=response.read())


def _answer(connection: socket.socket, exchange: _Exchange) -> None:
    """Get the response to the socket's request, if that is complete and still unanswered."""
    call = exchange.call
    if call is None or not call.is_complete:
        return
    exchange.call = None
    request = call.request(connection.gettimeout() or None)
    own = _OwnConnection(connection, bytes(call.raw))
    del _EXCHANGES[connection]  # `own` needs the real socket.
    try:
        response = transport_of(call.run, httpx, own).handle_request(request)
    except httpx.TransportError as error:
        raise http_bytes.socket_error(error) from error
    finally:
        _EXCHANGES[connection] = exchange
    exchange.stream = stream_of(response)
    exchange.response = io.BytesIO(http_bytes.serialize_response(response))
