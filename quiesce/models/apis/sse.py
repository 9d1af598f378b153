"""Splits a stream of bytes into server-sent events, and parses them (HTML standard 9.2.5, 9.2.6).

Client libraries return only an event's fields. A proxy needs its original bytes, including comments
and line endings.
"""

from __future__ import annotations

import json
import re
from codecs import BOM_UTF8
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol

from quiesce.util.json_values import json_of

# An empty line. Each line ends in CRLF, LF or CR; a CR after an LF is most likely half a CRLF.
_BOUNDARY = re.compile(rb"\n\n|\r\r\n?|\n\r(?:\n|(?=.))")
_LF_BOUNDARY = re.compile(rb"\n\n")  # Many times as fast, where there is no CR.
_LONGEST_BOUNDARY = 3  # bytes
_CONTENT = re.compile(
    rb'"(?:content|text|delta|reasoning\w*|thinking|arguments|partial_json)": ?"[^"]'
)


class EventSplitter:
    """Splits chunks of any size into complete events, each including its final empty line."""

    def __init__(self) -> None:
        self._rest = bytearray()
        self._searched = 0  # no event ends in `_rest` before this offset

    def feed(self, piece: bytes) -> list[bytes]:
        """Add a chunk of the stream, and return the events that it completes."""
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
        """Remove and return the bytes after the last complete event."""
        rest, self._rest, self._searched = bytes(self._rest), bytearray(), 0
        return rest


def split_events(body: bytes) -> Iterator[bytes]:
    """Yield the events of a complete stream, and then any bytes after the last one."""
    begin = 0
    for found in _BOUNDARY.finditer(body):
        yield body[begin : found.end()]
        begin = found.end()
    if begin < len(body):
        yield body[begin:]


def _field(line: bytes) -> tuple[bytes, bytes]:
    """Split an event's line into its field name and value."""
    name, _, value = line.removeprefix(BOM_UTF8).partition(b":")
    return name, value.removeprefix(b" ")


def text_of(event: bytes) -> bytes:
    """Return the event's data, joining several data lines with newlines."""
    if (
        event.startswith(b"data: ")
        and event.find(b"\n") == len(event) - 2
        and event.endswith(b"\n")
        and b"\r" not in event
    ):
        return event[len(b"data: ") : -2]  # The usual event. Splitting a long one is slow.
    return b"\n".join([value for name, value in map(_field, event.splitlines()) if name == b"data"])


def with_text(event: bytes, text: bytes) -> bytes:
    """Return the event with its data replaced by one line of text, and all else unchanged."""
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
    """Return whether the event is named `error`, or has an `error` field as in older llama.cpp."""
    return b"error" in event and any(
        name == b"error" or (name, value) == (b"event", b"error")
        for name, value in map(_field, event.splitlines())
    )


def has_content(events: bytes) -> bool:
    """Return whether any of these events of a model seems to have generated text."""
    return _CONTENT.search(events) is not None


def count_data(events: bytes) -> int:
    """Return how many of these events have data. Comments, such as pings, have none."""
    return sum(bool(text_of(event)) for event in split_events(events))


def data_of(event: bytes) -> Any:
    """Return the event's data as parsed JSON, as text such as `[DONE]`, or None if it has none."""
    return data_in(text_of(event))


def data_in(text: bytes, parse: Callable[[bytes], Any] = json_of) -> Any:
    """Return an event's data as parsed JSON, as text such as `[DONE]`, or None if it is empty."""
    text = text.strip()
    data = parse(text)
    return data if data is not None or not text else text.decode(errors="replace")


def event_of(data: Any) -> bytes:
    """Encode data as an event, named by its `type` if it has one. This reverses `data_of`."""
    if isinstance(data, str):
        return f"data: {data}\n\n".encode()
    name = f"event: {data['type']}\n" if "type" in data else ""
    return f"{name}data: {json.dumps(data)}\n\n".encode()


def is_stream(headers: Mapping[str, str]) -> bool:
    return str(headers.get("content-type", "")).lower().startswith("text/event-stream")


def looks_like_a_stream(body: bytes) -> bool:
    """Return whether the body starts like an event, which clients accept with any content type."""
    return _field(body[:16])[0] in (b"data", b"event")


class _Request(Protocol):
    """A request of httpx or of starlette."""

    @property
    def method(self) -> str: ...
    @property
    def headers(self) -> Mapping[str, str]: ...


def subscribes(request: _Request) -> bool:
    """Return whether the request opens a stream of events that ends only with the connection."""
    if request.method == "POST":  # MCP, from protocol 2026-07-28 on
        return request.headers.get("mcp-method") == "subscriptions/listen"
    return request.method == "GET" and "text/event-stream" in request.headers.get("accept", "")
