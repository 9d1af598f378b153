"""Corrections, which end a stream and replace all of it with another response (W15).

A stream's status and headers are sent before its outcome is known, and neither uvicorn nor httpx
supports HTTP trailers. A caller that forwards only complete replies loses nothing by a correction.

A caller whose agent reads the stream *live* gets a single sample. Once that is generated, the
response ends, and the rest waits until the caller has said how much the agent has taken (W14).
"""

from __future__ import annotations

import json

import msgspec

from quiesce.util.reply import Reply

HEADER = "x-quiesce-correction"  # marks a request whose sender accepts corrections
LIVE = "live"  # as its value, on a request and on the response that is sent in that way
COMMENT = f": {HEADER} ".encode()
AWAITS_READER = b": x-quiesce-awaits-reader\n\n"
REPLACED = b": x-quiesce-replaced\n\n"  # ends a live sample that is lost
# On a live response, names a sample that can continue. On a request, asks for that sample alone.
SAMPLE = "x-quiesce-sample"
STREAM = "x-quiesce-stream"  # names a session's live response, also with `wire.TAKE`, to close it
TAKEN = "x-quiesce-taken"  # with `wire.TAKE`: how many bytes the agent has taken, unless all
_MARK = b"\n\n" + COMMENT
_HEAD = msgspec.json.Decoder(tuple[int, tuple[tuple[str, str], ...]])


def encode(reply: Reply) -> bytes:
    """Return a trailer that tells a stream's reader to use `reply` instead of the stream.

    It is sent when the final reply differs from what was already streamed, as after a retry.
    """
    return _MARK + json.dumps([reply.status, reply.headers]).encode() + b"\n" + reply.body


def apply(stream: Reply) -> Reply:
    """Return the replacement reply in a streamed reply's trailer, or else the stream's events."""
    head, _, body = stream.body.partition(_MARK)[2].partition(b"\n")
    try:
        return Reply(*_HEAD.decode(head), body)
    except msgspec.DecodeError:
        headers = tuple(pair for pair in stream.headers if pair[0] not in (HEADER, SAMPLE))
        return Reply(stream.status, headers, stream.body.replace(AWAITS_READER, b"", 1))
