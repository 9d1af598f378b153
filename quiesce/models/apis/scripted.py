"""Builds a model server's response, in any format, from a scripted `Action`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import httpx

from quiesce.models.apis import PATHS, UNKNOWN, api_of, chat
from quiesce.models.apis.api import (
    Action,
    Generation,
    ToolCall,
)
from quiesce.models.apis.sse import event_of


def response_to(
    path: str, request: Mapping[str, Any], action: Action, number: int, *, tokens: bool = True
) -> httpx.Response:
    """Return the HTTP response in which the model answers the request with `action`.

    Args:
        number: The position of the model call in its rollout.
        tokens: Whether to include made-up token ids and logprobs.

    Raises:
        ValueError: This API cannot express the action.
    """
    if isinstance(action, Mapping):
        return httpx.Response(200, json=dict(action))
    api = api_of(path, request)
    if api is UNKNOWN:
        raise ValueError(
            f"Cannot build a reply for {path}, only for {PATHS}. Pass the complete reply as a dict."
        )
    calls = [action] if isinstance(action, ToolCall) else [] if isinstance(action, str) else action
    text = action if isinstance(action, str) else ""
    include_usage = chat.includes_usage(request)
    generation = Generation(number, str(request.get("model", "")), text, calls, include_usage)
    streams = api.streams(request)
    pieces = list(api.events(generation)) if streams else [api.reply(generation)]
    if not tokens:
        for piece in reversed(pieces):
            api.strip(piece, frozenset(api.brought), pieces[0])
        complete = api.fold(pieces) if streams else pieces[0]
        if any(output.ids for output in api.outputs(complete)):
            raise ValueError(
                f"{path} answers in token ids, which cannot be derived from your text. "
                "Pass the complete reply as a dict, with ids from your tokenizer."
            )
    if not streams:
        return httpx.Response(200, json=pieces[0])
    body = b"".join(map(event_of, filter(None, pieces)))
    return httpx.Response(200, headers={"content-type": "text/event-stream"}, content=body)
