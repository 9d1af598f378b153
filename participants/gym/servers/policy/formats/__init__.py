"""The reply formats of model servers, a file for each.

A new format is one file like those here (`tgi.py` is a short one), and its record in
FORMATS. Tests take it from there. `reply_format.py` says what a record has; `fields.py` helps to
find tokens as loosely as servers write them.
"""

from __future__ import annotations

from typing import Any

from attrs import evolve

from quiesce.participants.gym.protocol.loose_json import mapping
from quiesce.participants.gym.servers.policy.formats import (
    chat,
    completions,
    generate,
    messages,
    responses,
    tgi,
    vllm_generate,
)
from quiesce.participants.gym.servers.policy.formats.reply_format import ReplyFormat

# The first whose `path` fits: /chat/completions ends in /completions, too.
FORMATS = (
    chat.FORMAT,
    completions.FORMAT,
    responses.FORMAT,
    messages.FORMAT,
    generate.FORMAT,
    tgi.FORMAT,
    tgi.STREAM,
    vllm_generate.FORMAT,
)
PATHS = ", ".join(dict.fromkeys(known.path for known in FORMATS))

# Of other paths: read as chat completions, asked for nothing, ended by what ends a stream anywhere.
UNKNOWN = evolve(
    chat.FORMAT,
    name="this path",
    path="",
    asks=({},),
    stream_asks=(),
    brought={},
    hint=f"replies of {PATHS} are captured; call one of them",
    is_last=lambda event: any(known.is_last(event) for known in FORMATS),
    has_failed=lambda event: any(known.has_failed(event) for known in FORMATS),
)


def format_of(path: str, request: Any = None) -> ReplyFormat:
    """By the end of the path: servers put prefixes before it. Of several APIs with one path, by
    what the request calls its prompt."""
    first = next((known for known in FORMATS if path.rstrip("/").endswith(known.path)), UNKNOWN)
    namesakes = (known for known in FORMATS if known.path == first.path)
    return next((known for known in namesakes if known.prompt in mapping(request)), first)
