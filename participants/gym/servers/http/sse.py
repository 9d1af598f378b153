"""Server-sent events: cutting a stream of bytes into events, and reading what they say.

As the HTML standard has them (9.2.5, 9.2.6). Client libraries give an event's fields; a proxy needs
its bytes, with comments and line ends as they came.
"""

from __future__ import annotations

import json
import re
from codecs import BOM_UTF8
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

import httpx

from quiesce.participants.gym.protocol.loose_json import json_of

if TYPE_CHECKING:  # `quiesce verify` reads sessions where no server is installed
    from starlette.requests import Request

# An empty line. Each line ends in CRLF, LF or CR; a CR after an LF is most likely half a CRLF.
_BOUNDARY = re.compile(rb"\n\n|\r\r\n?|\n\r(?:\n|(?=.))")
_LF_BOUNDARY = re.compile(rb"\n\n")  # Many times as fast, where there is no CR.
_LONGEST_BOUNDARY = 3  # bytes


class Cutter:
    """Whole events, each with the empty line at its end, out of pieces of any size."""

    def __init__(self) -> None:
        self._rest = bytearray()
        self._searched = 0  # so far there is no end of an event in the rest

    def feed(self, piece: bytes) -> list[bytes]:
        self._rest += piece
        events, begin = list[bytes](), 0
        boundary = _BOUNDARY if self._rest.find(b"\r", self._searched) >= 0 else _LF_BOUNDARY
        while found := boundary.search(self._rest, max(begin, self._searched)):
            events.append(bytes(self._rest[begin : found.end()]))
            begin = found.end()
        del self._rest[:begin]
        self._searched = max(0, len(self._rest) - _LONGEST_BOUNDARY + 1)
        return events

    def rest(self) -> bytes:
        """What came after the last whole event."""
        rest, self._rest, self._searched = bytes(self._rest), bytearray(), 0
        return rest


def cut(body: bytes) -> Iterator[bytes]:
    """All events of a whole stream, and what comes after the last."""
    begin = 0
    for found in _BOUNDARY.finditer(body):
        yield body[begin : found.end()]
        begin = found.end()
    if begin < len(body):
        yield body[begin:]


def _field(line: bytes) -> tuple[bytes, bytes]:
    name, _, value = line.removeprefix(BOM_UTF8).partition(b":")
    return name, value.removeprefix(b" ")


def text_of(event: bytes) -> bytes:
    """Its data: several lines are one text."""
    if (
        event.startswith(b"data: ")
        and event.find(b"\n") == len(event) - 2
        and event.endswith(b"\n")
        and b"\r" not in event
    ):
        return event[len(b"data: ") : -2]  # The usual event. Splitting a long one is slow.
    return b"\n".join([value for name, value in map(_field, event.splitlines()) if name == b"data"])


def with_text(event: bytes, text: bytes) -> bytes:
    """The event with other data, of one line; all else as it was."""
    lines = []
    for line in event.splitlines(keepends=True):
        end = len(line.rstrip(b"\r\n"))
        name, value = _field(line[:end])
        if name != b"data":
            lines.append(line)
        elif text and value:
            lines.append(line[: end - len(value)] + text + line[end:])
            text = b""
    return b"".join(lines)


def is_error(event: bytes) -> bool:
    """By its name, or by a field of that name, as older releases of llama.cpp write it."""
    return b"error" in event and any(
        name == b"error" or (name, value) == (b"event", b"error")
        for name, value in map(_field, event.splitlines())
    )


def data_of(event: bytes) -> Any:
    """Its data: JSON, or a text where it is none, such as `[DONE]`. None: it has no data."""
    return data_in(text_of(event))


def data_in(text: bytes, parse: Callable[[bytes], Any] = json_of) -> Any:
    """Like `data_of`, for the text of an event."""
    text = text.strip()
    data = parse(text)
    return data if data is not None or not text else text.decode(errors="replace")


def event_of(data: Any) -> bytes:
    """The event that says this: the opposite of `data_of`, named by its `type` if it has one."""
    if isinstance(data, str):
        return f"data: {data}\n\n".encode()
    name = f"event: {data['type']}\n" if "type" in data else ""
    return f"{name}data: {json.dumps(data)}\n\n".encode()


def is_stream(headers: Mapping[str, str]) -> bool:
    return str(headers.get("content-type", "")).lower().startswith("text/event-stream")


def looks_like_a_stream(body: bytes) -> bool:
    """Clients that asked for events read them under any content type."""
    return _field(body[:16])[0] in (b"data", b"event")


def subscribes(request: httpx.Request | Request) -> bool:
    """Does it ask for a stream of events that ends with the connection?"""
    return request.method == "GET" and "text/event-stream" in request.headers.get("accept", "")
