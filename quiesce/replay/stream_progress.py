"""Notes whether an agent reads a streamed turn to its end, because all of it is trained on (W14).

A client gets the last event with generated content only once it asks for more than what precedes
that event. Positions count from the end, so they hold with or without the response's head.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from quiesce.models.apis import sse
from quiesce.replay.subtasks import Subtasks

EXTENSION = "quiesce_stream_progress"  # of an `httpx.Response`
_CONTENT = re.compile(
    rb'"(?:content|text|delta|reasoning\w*|thinking|arguments|partial_json)": ?"[^"]'
)


class StreamProgress:
    """How far the agent has read one stream, given the stream's events."""

    def __init__(self, events: bytes, run: Subtasks) -> None:
        self._unread = run.unread_streams
        self._tail_bytes = _tail_bytes(list(sse.split_events(events)))

    def in_chunks(self, events: bytes) -> bytes:
        """Return the events in HTTP's chunked encoding, and count that form's bytes from now on."""
        chunks = [b"%x\r\n%b\r\n" % (len(each), each) for each in (*sse.split_events(events), b"")]
        self._tail_bytes = _tail_bytes(chunks)
        return b"".join(chunks)

    def limit(self, left_bytes: int) -> int:
        """Return how many of the remaining bytes the next read may take."""
        return left_bytes - self._tail_bytes if left_bytes > self._tail_bytes else left_bytes

    def note_left(self, left_bytes: int) -> None:
        """Note that the client has taken all but this many bytes."""
        if left_bytes >= self._tail_bytes > 0:
            self._unread[self] = None
        else:
            self._unread.pop(self, None)


def _tail_bytes(events: list[bytes]) -> int:
    """Return the size of the last event with generated content, and of all that follow it."""
    size = 0
    for event in reversed(events):
        size += len(event)
        if _CONTENT.search(event):
            break
    return size


def progress_of(response: Any) -> StreamProgress | None:
    progress: StreamProgress | None = response.extensions.get(EXTENSION)
    return progress


def pieces(content: bytes, progress: StreamProgress | None, max_bytes: int) -> Iterator[bytes]:
    """Yield a response's content, and note how much of it has been taken."""
    at = 0
    while left_bytes := len(content) - at:
        size = min(max_bytes, progress.limit(left_bytes) if progress else left_bytes)
        if progress:
            progress.note_left(left_bytes - size)
        yield content[at : at + size]
        at += size
