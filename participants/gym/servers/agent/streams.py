"""Turns journaled replies, including streamed ones, into the responses that a loop receives.

A loop receives a stream only once it is complete. Endless streams, which subscribe to a server's
future messages, are refused (W21).
"""

from __future__ import annotations

from collections.abc import AsyncIterator

import httpx

from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.http import sse
from quiesce.participants.gym.servers.http.asgi import encoded
from quiesce.participants.gym.servers.http.sse import is_stream
from quiesce.participants.replay.event_loop import in_good_time

_DECODING_HEADERS = frozenset({"content-encoding", "content-length", "transfer-encoding"})


class Replayed(httpx.AsyncByteStream):
    """A buffered event stream that yields one event at a time, so the loop can stop anywhere."""

    def __init__(self, body: bytes) -> None:
        self._body = body

    def __aiter__(self) -> AsyncIterator[bytes]:
        return in_good_time(sse.cut(self._body))


NO_SUBSCRIPTION = Reply(
    405,
    (("allow", "POST, DELETE"), ("content-type", "text/plain")),
    b"a loop hears of a server in the answers to its calls, not in a stream beside them",
)


def response_of(reply: Reply) -> httpx.Response:
    """Build the httpx response that the loop receives for a reply."""
    headers, body, named = encoded(reply.headers), reply.body, dict(reply.headers[::-1])
    if is_stream(named):
        return httpx.Response(reply.status, headers=headers, stream=Replayed(body))
    if not _DECODING_HEADERS.isdisjoint(named):
        return httpx.Response(reply.status, headers=headers, content=body)
    # This builds the same response faster, by skipping httpx's decoders.
    if body:
        headers.append((b"Content-Length", b"%d" % len(body)))
    response = httpx.Response(reply.status, headers=headers, stream=httpx.ByteStream(body))
    response._content = body
    response.is_stream_consumed = response.is_closed = True
    return response
