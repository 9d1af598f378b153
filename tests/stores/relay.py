"""A proxy between a job and its object store. The test decides what happens to each request."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler

from attrs import frozen

from tests.s3 import listening

Answer = tuple[int, list[tuple[str, str]], bytes]
_OF_A_HOP = ("connection", "content-length", "keep-alive", "transfer-encoding")


@frozen
class Request:
    port: int
    method: str
    path: str
    headers: dict[str, str]
    body: bytes

    def deliver(self) -> Answer:
        """Forward the request unchanged, so that its signature stays valid."""
        with closing(HTTPConnection("127.0.0.1", self.port)) as connection:
            connection.request(self.method, self.path, self.body or None, self.headers)
            answer = connection.getresponse()
            return answer.status, answer.getheaders(), answer.read()


def relay(port: int, fate: Callable[[Request], Answer | None]) -> AbstractContextManager[int]:
    """Start a proxy for `port`, as a context manager that yields the proxy's own port.

    `fate` is called for one request at a time. If it returns None, the connection is closed.
    """
    lock = threading.Lock()

    class Handler(BaseHTTPRequestHandler):
        def _relay(self) -> None:
            size_bytes = int(self.headers.get("content-length", 0))
            with suppress(ConnectionError), lock:  # The sender may have been killed.
                body = self.rfile.read(size_bytes)
                request = Request(port, self.command, self.path, dict(self.headers), body)
                if len(body) == size_bytes and (answer := fate(request)):
                    self._send(*answer)

        do_GET = do_PUT = do_POST = do_DELETE = _relay  # noqa: N815

        def _send(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
            self.send_response_only(status)
            for name, value in headers:
                if name.lower() not in _OF_A_HOP:
                    self.send_header(name, value)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    return listening(Handler)
