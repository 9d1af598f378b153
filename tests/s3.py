"""An in-memory fake of the S3 features that a snapshot store uses, served on a free local port."""

from __future__ import annotations

import hashlib
import os
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Literal
from unittest.mock import patch
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

from attrs import define, field
from obstore.store import S3Store

# A network fault closes the connection either before or after the request is applied.
Fault = Literal["cut before", "cut after"]
NOW = "2026-01-01T00:00:00.000Z"
_AT_ONCE = timedelta(milliseconds=1)
# Options for a client that retries up to three times, with almost no backoff.
QUICK_CLIENT: dict[str, Any] = {
    "client_options": {"allow_http": True},
    "retry_config": {
        "max_retries": 3,
        "backoff": {"init_backoff": _AT_ONCE, "max_backoff": _AT_ONCE, "base": 2},
    },
}


@define
class Bucket:
    """The state of the fake bucket.

    fault: Called with each request's method and path, and returns the fault to inject, if any.
    conditions: Whether conditional puts are honoured.
    locked: The keys that cannot be deleted.
    signature: The Authorization header of the last request.
    """

    objects: dict[str, bytes] = field(factory=dict)
    pieces: dict[str, dict[int, bytes]] = field(factory=dict)
    requests: list[str] = field(factory=list)
    fault: Callable[[str, str], Fault | Refused | None] = lambda method, path: None
    conditions: bool = True
    locked: set[str] = field(factory=set)
    signature: str = ""
    lock: threading.Lock = field(factory=threading.Lock)
    endpoint: str = ""

    def store(self, **config: Any) -> S3Store:
        """Return a client for this bucket."""
        return S3Store(
            "b",
            prefix="run7",
            endpoint=self.endpoint,
            region="us-east-1",
            access_key_id="id",
            secret_access_key="secret",
            **QUICK_CLIENT,
            **config,
        )


class Refused(Exception):
    """An error response. Its arguments are the HTTP status and the S3 error code."""

    @property
    def answer(self) -> tuple[int, bytes]:
        status, code = self.args
        said = f"<Error><Code>{code}</Code><Token-0>the caller's token</Token-0></Error>"
        return status, f'<?xml version="1.0"?>\n{said}'.encode()


def put(bucket: Bucket, key: str, asked: dict[str, str], data: bytes, new: bool) -> bytes:
    if "uploadId" in asked:
        bucket.pieces[asked["uploadId"]][int(asked["partNumber"])] = data
    elif new and bucket.conditions and key in bucket.objects:
        raise Refused(412, "PreconditionFailed")
    else:
        bucket.objects[key] = data
    return b""


def post(bucket: Bucket, key: str, asked: dict[str, str], data: bytes) -> bytes:
    if "delete" in asked:
        names = set(map(unquote, re.findall("<Key>(.*?)</Key>", data.decode())))
        gone, why = names - bucket.locked, "<Code>AccessDenied</Code><Message>locked</Message>"
        for name in gone:
            bucket.objects.pop(name, None)
        said = [f"<Deleted><Key>{escape(name)}</Key></Deleted>" for name in gone]
        said += [f"<Error><Key>{escape(name)}</Key>{why}</Error>" for name in names - gone]
        return f"<DeleteResult>{''.join(said)}</DeleteResult>".encode()
    if "uploads" in asked:
        upload = f"upload{len(bucket.pieces)}"
        bucket.pieces[upload] = {}
        what = f"<Bucket>b</Bucket><Key>{escape(key)}</Key><UploadId>{upload}</UploadId>"
        return f"<InitiateMultipartUploadResult>{what}</InitiateMultipartUploadResult>".encode()
    pieces = bucket.pieces.pop(asked["uploadId"])
    bucket.objects[key] = b"".join(pieces[number] for number in sorted(pieces))
    what = f'<Bucket>b</Bucket><Key>{escape(key)}</Key><ETag>"1"</ETag><Location/>'
    return f"<CompleteMultipartUploadResult>{what}</CompleteMultipartUploadResult>".encode()


def listed(bucket: Bucket, prefix: str) -> bytes:
    return listing(
        {key: len(data) for key, data in bucket.objects.items() if key.startswith(prefix)}
    )


def listing(sizes: dict[str, int]) -> bytes:
    found = "".join(
        f"<Contents><Key>{escape(key)}</Key><LastModified>{NOW}</LastModified>"
        f'<ETag>"1"</ETag><Size>{size_bytes}</Size></Contents>'
        for key, size_bytes in sorted(sizes.items())
    )
    return f"<ListBucketResult><IsTruncated>false</IsTruncated>{found}</ListBucketResult>".encode()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    bucket: Bucket

    def log_message(self, *arguments: object) -> None:
        """Suppress the request log."""

    def _answer(self) -> None:
        data = self.rfile.read(int(self.headers.get("content-length", 0)))
        url = urlsplit(self.path)
        key = unquote(url.path).removeprefix("/b").lstrip("/")
        asked = {name: values[0] for name, values in parse_qs(url.query, True).items()}
        with self.bucket.lock:
            self.bucket.requests.append(f"{self.command} {key}")
            fault = self.bucket.fault(self.command, key)
            self.bucket.signature = self.headers.get("authorization", "")
            if isinstance(fault, Refused):
                self._send(*fault.answer)
            elif fault == "cut before":
                self.close_connection = True
            else:
                status, answer = self._done(key, asked, data)
                if fault == "cut after":
                    self.close_connection = True
                else:
                    self._send(status, answer)

    do_GET = do_PUT = do_POST = do_DELETE = _answer  # noqa: N815

    def _done(self, key: str, asked: dict[str, str], data: bytes) -> tuple[int, bytes]:
        objects = self.bucket.objects
        try:
            if self.command == "PUT":
                new = self.headers.get("if-none-match") == "*"
                return 200, put(self.bucket, key, asked, data, new)
            if self.command == "POST":
                return 200, post(self.bucket, key, asked, data)
            if self.command == "DELETE":
                if key in self.bucket.locked:
                    raise Refused(403, "AccessDenied")
                self.bucket.pieces.pop(asked.get("uploadId", ""), None)
                objects.pop(key, None)
                return 204, b""
            if "list-type" in asked:
                return 200, listed(self.bucket, asked.get("prefix", ""))
            if key not in objects:
                raise Refused(404, "NoSuchKey")
        except Refused as refused:
            return refused.answer
        if piece := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("range", "")):
            self._range = f"bytes {piece[1]}-{piece[2]}/{len(objects[key])}"
            return 206, objects[key][int(piece[1]) : int(piece[2]) + 1]
        return 200, objects[key]

    def _send(self, status: int, answer: bytes) -> None:
        self.send_response(status)
        self.send_header("content-length", str(len(answer)))
        self.send_header("etag", f'"{hashlib.md5(answer).hexdigest()}"')
        self.send_header("last-modified", formatdate(usegmt=True))
        if status == 206:
            self.send_header("content-range", self._range)
        self.end_headers()
        self.wfile.write(answer)


@contextmanager
def served() -> Iterator[Bucket]:
    """Serve an empty bucket named "b"."""
    bucket = Bucket()
    with listening(type("BucketHandler", (Handler,), {"bucket": bucket})) as port:
        bucket.endpoint = f"http://127.0.0.1:{port}"
        yield bucket


@contextmanager
def own_environment(home: Path, **variables: str) -> Iterator[None]:
    """Hide the credentials, endpoints and proxies of the user who runs the tests from clients."""
    theirs = re.compile("(AWS|AZURE|AZURITE|BOTO|GOOGLE)_.*|.*_PROXY", re.IGNORECASE)
    kept = {name: value for name, value in os.environ.items() if not theirs.fullmatch(name)}
    own = {"HOME": str(home), "BOTO_CONFIG": os.devnull, "AWS_EC2_METADATA_DISABLED": "true"}
    with patch.dict(os.environ, kept | own | variables, clear=True):
        yield


class Server(ThreadingHTTPServer):
    request_queue_size = 128  # A store opens many connections at once.


@contextmanager
def listening(handler: type[BaseHTTPRequestHandler]) -> Iterator[int]:
    """Run a server in a thread, and yield its port."""
    server = Server(("127.0.0.1", 0), handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield server.server_port
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
