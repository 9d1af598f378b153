"""Converts between the bytes of HTTP/1 that any client writes or reads, and httpx's objects."""

from __future__ import annotations

import errno
import re
from typing import Any

import h11
import httpx

from quiesce.replay import callers
from quiesce.replay.event_stream import stream_of
from quiesce.replay.patches.replacing import host_and_port
from quiesce.util.reply import reply_headers

MAX_HEAD_BYTES = 1 << 16
_REQUEST_LINE = re.compile(rb"[A-Z]{3,10} ((?:/|https?://)\S*) HTTP/1\.[01]\r\n")
_HOST = re.compile(rb"\r\nhost: *(\S+)", re.IGNORECASE)


def head_of(data: Any) -> bytes:
    """Return the request line and headers with which this data begins, or b"" if it does not."""
    try:
        if _REQUEST_LINE.match(data) is None:
            return b""
    except TypeError:  # The real method reports it.
        return b""
    return bytes(data[:MAX_HEAD_BYTES]).partition(b"\r\n\r\n")[0]


def url_of(head: bytes, address: str | None, *, is_tls: bool) -> httpx.URL | None:
    """Return a request's URL. Without the `address` of its server, the Host header names that."""
    target = head.split(b" ", 2)[1].decode("latin-1")
    if target.startswith("/"):  # A request to a proxy has the complete URL.
        if address is None and (host := _HOST.search(head)) is not None:
            address = host[1].decode("latin-1")
        if address is None:
            return None
        target = f"{'https' if is_tls else 'http'}://{address}{target}"
    try:
        return httpx.URL(target)
    except (httpx.InvalidURL, ValueError):
        return None


def is_server_of_run(host: Any, port: Any) -> bool:
    """Return whether the caller's run has its model or a tool at this address."""
    run = callers.recording_run()
    transport = run and run.transport
    if transport is None or not isinstance(host, str) or not isinstance(port, int):
        return False
    try:
        address = host_and_port(host, port)
        origins = [httpx.URL(f"{scheme}://{address}/") for scheme in ("http", "https")]
    except (httpx.InvalidURL, ValueError):
        return False
    return any(map(transport.has_server_at, origins))


class RequestReader:
    """Collects one request that `run` records."""

    def __init__(self, run: Any, url: httpx.URL) -> None:
        self.run = run
        self.url = url
        self.is_complete = False
        self.is_for_other_host: bool = run.transport.is_other_host(url)
        self.raw = bytearray()  # what the client wrote, if its own connection is to send that
        self._parser = h11.Connection(h11.SERVER, MAX_HEAD_BYTES)
        self._head: Any = None
        self._body = bytearray()

    @classmethod
    def open(cls, head: bytes, address: str | None, *, is_tls: bool) -> RequestReader | None:
        """Return a reader for the request that begins with `head`, if a run records it."""
        if not head or b"\r\nupgrade:" in head.lower():
            return None
        url = url_of(head, address, is_tls=is_tls)
        run = None if url is None else callers.run_for(url)
        return None if url is None or run is None else cls(run, url)

    def feed(self, data: bytes) -> bytes:
        """Take more of the request, and return the interim response that the client waits for."""
        if not data:  # For h11, this is the end of the connection.
            return b""
        if self.is_for_other_host:
            self.raw += data
        self._parser.receive_data(data)
        try:
            while (event := self._parser.next_event()) is not h11.NEED_DATA:
                if isinstance(event, h11.Request):
                    self._head = event
                elif isinstance(event, h11.Data):
                    self._body += event.data
                else:
                    self.is_complete = True
                    break
        except h11.RemoteProtocolError as error:
            raise ConnectionResetError(errno.ECONNRESET, f"Invalid request: {error}") from None
        if self._parser.they_are_waiting_for_100_continue:
            return self._parser.send(h11.InformationalResponse(status_code=100, headers=[]))
        return b""

    def request(self, timeout_s: float | None) -> httpx.Request:
        hop = (b"connection", b"expect", b"transfer-encoding", b"proxy-authorization")
        return httpx.Request(
            self._head.method.decode(),
            self.url,
            headers=[(name, value) for name, value in self._head.headers if name not in hop],
            content=bytes(self._body),
            extensions={"timeout": httpx.Timeout(None, read=timeout_s).as_dict()},
        )


def chunk_of(event: bytes) -> bytes:
    """Return an event in HTTP's chunked encoding. An empty one ends the body."""
    return b"%x\r\n%b\r\n" % (len(event), event)


def serialize_response(response: httpx.Response) -> bytes:
    """Serialize a response that ends its connection, so that no pool passes that between runs.

    For an event stream, this returns only the head.
    """
    is_chunked = stream_of(response) is not None
    content = b"" if is_chunked else response.content
    length = "content-length", str(len(content))
    headers = [("transfer-encoding", "chunked") if is_chunked else length, ("connection", "close")]
    headers += reply_headers(response.headers.raw)
    lines = f"HTTP/1.1 {response.status_code} {response.reason_phrase}", *map(": ".join, headers)
    return "\r\n".join(lines).encode("latin-1") + b"\r\n\r\n" + content


def socket_error(error: httpx.TransportError) -> OSError:
    if isinstance(error, httpx.TimeoutException):
        return TimeoutError("timed out")
    if isinstance(error, httpx.ConnectError):
        return ConnectionRefusedError(errno.ECONNREFUSED, str(error))
    return ConnectionResetError(errno.ECONNRESET, str(error))
