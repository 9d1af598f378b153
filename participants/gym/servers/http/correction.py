"""The end of a stream that says: what came before is not the answer, this is (W15).

A stream's head goes out before anybody knows how it ends, and neither uvicorn nor httpx has HTTP's
trailers. A caller that hands on only whole replies loses nothing by being corrected.
"""

from __future__ import annotations

import json

import msgspec

from quiesce.participants.gym.protocol.reply import Reply

HEADER = "x-quiesce-correction"  # of a request whose sender takes one
_MARK = f"\n\n: {HEADER} ".encode()
_HEAD = msgspec.json.Decoder(tuple[int, tuple[tuple[str, str], ...]])


def to(reply: Reply) -> bytes:
    """What to end a stream with, so that `applied` gives this reply."""
    return _MARK + json.dumps([reply.status, reply.headers]).encode() + b"\n" + reply.body


def applied(stream: Reply) -> Reply:
    """The answer that a whole stream stands for."""
    head, _, body = stream.body.partition(_MARK)[2].partition(b"\n")
    try:
        return Reply(*_HEAD.decode(head), body)
    except msgspec.DecodeError:
        return stream
