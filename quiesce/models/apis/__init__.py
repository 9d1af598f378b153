"""The request and reply formats of model APIs, one module for each.

To add a format, write a module like the others (`tgi.py` is a short one) and list its `ModelApi`
in APIS, where the tests find it too. `api.py` documents that record, and `fields.py`
has helpers that find tokens in the many places where servers put them.
"""

from __future__ import annotations

from typing import Any

from attrs import evolve

from quiesce.models.apis import (
    chat,
    completions,
    generate,
    messages,
    responses,
    tgi,
    vllm_generate,
)
from quiesce.models.apis.api import ModelApi
from quiesce.util.json_values import mapping

# Order matters: the first matching `path` wins, and /chat/completions also ends in /completions.
APIS = (
    chat.API,
    completions.API,
    responses.API,
    messages.API,
    generate.API,
    tgi.API,
    tgi.STREAM,
    vllm_generate.API,
)
PATHS = ", ".join(dict.fromkeys(known.path for known in APIS))

# The format of all other paths. Replies are read as chat completions, no capture fields are added,
# and a stream ends at the last event of any known format.
UNKNOWN = evolve(
    chat.API,
    name="this path",
    path="",
    asks=({},),
    stream_asks=(),
    brought={},
    sampling_names=frozenset(),
    hint=f"replies of {PATHS} are captured; call one of them",
    is_last=lambda event: any(known.is_last(event) for known in APIS),
    has_failed=lambda event: any(known.has_failed(event) for known in APIS),
)


def api_of(path: str, request: Any = None) -> ModelApi:
    """Return the format of a request, or UNKNOWN.

    Only the end of the path is matched, because servers add prefixes. APIs that share a path are
    told apart by the name of the request's prompt field.
    """
    first = next((known for known in APIS if path.rstrip("/").endswith(known.path)), UNKNOWN)
    namesakes = (known for known in APIS if known.path == first.path)
    return next((known for known in namesakes if known.prompt in mapping(request)), first)
