"""Streamed replies on the agent server's side: the loop hears them when they are whole. Streams
without an end, to hear of what a server will say some day, are not given (W21)."""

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
    """A stream that is here as a whole, event by event: the loop may stop reading anywhere."""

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
    """What the loop gets of a reply."""
    headers, body, named = encoded(reply.headers), reply.body, dict(reply.headers[::-1])
    if is_stream(named):
        return httpx.Response(reply.status, headers=headers, stream=Replayed(body))
    if not _DECODING_HEADERS.isdisjoint(named):
        return httpx.Response(reply.status, headers=headers, content=body)
    # The same result, without the decoders that httpx would send the body through.
    if body:
        headers.append((b"Content-Length", b"%d" % len(body)))
    response = httpx.Response(reply.status, headers=headers, stream=httpx.ByteStream(body))
    response._content = body
    response.is_stream_consumed = response.is_closed = True
    return response
