"""Writes and reads the heads of plain HTTP/1.1 messages, in a fraction of h11's time.

A message is plain if its head is ASCII in the usual spelling, no header is repeated, its body has a
known length, and its connection stays open. Any other message, valid or not, is left to h11.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple

import httpx

MAX_HEAD_BYTES = 100 * 1024

Headers = list[tuple[bytes, bytes]]
Pieces = Sequence[bytes | memoryview]

_METHODS = frozenset({"GET", "POST", "PUT", "PATCH", "DELETE"})
_SPECIAL_HEADERS = frozenset({b"expect", b"transfer-encoding", b"upgrade"})
_TARGET = re.compile(rb"[!-~]+")
_HEADER = re.compile(rb"(?m)^([\w-]++): ([!-~][ -~]*+(?<! )|)\r\n")
_STATUS_LINE = re.compile(rb"HTTP/1\.1 (?!204|304)([2-5]\d\d) ([ -~]*+)\r\n")
_MAX_DIGITS = 18


class ResponseHead(NamedTuple):
    status: int
    reason: bytes
    headers: Headers
    head_bytes: int
    body_bytes: int


class SplitBody(httpx.ByteStream):
    """A request body in pieces, which are joined only for a transport that cannot send them."""

    def __init__(self, pieces: Pieces) -> None:
        self.pieces = pieces

    @cached_property
    def _stream(self) -> bytes:  # type: ignore[override]
        return b"".join(self.pieces)


def encode_request(request: httpx.Request) -> tuple[bytes, Pieces] | None:
    """Return the head and the body as h11 would send them, or None if they are not plain."""
    stream = request.stream
    if type(stream) not in (httpx.ByteStream, SplitBody) or request.method not in _METHODS:
        return None
    assert isinstance(stream, httpx.ByteStream)
    body = stream.pieces if isinstance(stream, SplitBody) else list(stream)
    headers = request.headers.raw
    target = request.url.raw_path
    lines = b"".join([b"%b: %b\r\n" % header for header in headers])
    is_plain = (
        lines.startswith((b"Host: ", b"host: "))
        and _HEADER.findall(lines) == headers  # so no name or value can add a line
        and _body_bytes(headers, default=b"0") == sum(map(len, body))
        and _TARGET.fullmatch(target)
    )
    if not is_plain:
        return None
    return b"".join((request.method.encode(), b" ", target, b" HTTP/1.1\r\n", lines, b"\r\n")), body


def parse_response(data: bytes) -> ResponseHead | None:
    """Return the head with which `data` begins, or None if it is incomplete or not plain."""
    first = _STATUS_LINE.match(data)
    end = data.find(b"\r\n\r\n", 0, MAX_HEAD_BYTES)
    if first is None or end < 0:
        return None
    lines = data[first.end() : end + 2]
    headers = _HEADER.findall(lines)
    body_bytes = _body_bytes(headers, default=b"")
    if body_bytes is None or len(headers) != lines.count(b"\n"):
        return None
    return ResponseHead(int(first[1]), first[2], headers, end + 4, body_bytes)


def _body_bytes(headers: Headers, *, default: bytes) -> int | None:
    """Return the content length, or None unless these are the headers of a plain message."""
    by_name = {name.lower(): value for name, value in headers}
    length = by_name.get(b"content-length", default)
    is_plain = (
        len(by_name) == len(headers)
        and _SPECIAL_HEADERS.isdisjoint(by_name)
        and by_name.get(b"connection", b"keep-alive") == b"keep-alive"
        and length.isdigit()
        and len(length) <= _MAX_DIGITS
    )
    return int(length) if is_plain else None
