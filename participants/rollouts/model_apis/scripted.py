"""Builds a model server's response, in any format, from a scripted `Action`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import httpx

from quiesce.participants.rollouts.model_apis import PATHS, UNKNOWN, api_of
from quiesce.participants.rollouts.model_apis.api import (
    Action,
    Generation,
    ToolCall,
)
from quiesce.participants.rollouts.model_apis.sse import event_of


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
    reply_format = api_of(path, request)
    if reply_format is UNKNOWN:
        raise ValueError(f"{path}: texts are for {PATHS}; give a whole reply, a dict, here")
    calls = [action] if isinstance(action, ToolCall) else [] if isinstance(action, str) else action
    text = action if isinstance(action, str) else ""
    generation = Generation(number, str(request.get("model", "")), text, calls)
    streams = reply_format.streams(request)
    said = list(reply_format.events(generation)) if streams else [reply_format.reply(generation)]
    if not tokens:
        for piece in reversed(said):
            reply_format.strip(piece, frozenset(reply_format.brought), said[0])
        whole = reply_format.fold(said) if streams else said[0]
        if any(output.ids for output in reply_format.outputs(whole)):
            raise ValueError(f"{path} answers in token ids: give a whole reply, a dict, with yours")
    if not streams:
        return httpx.Response(200, json=said[0])
    body = b"".join(map(event_of, filter(None, said)))
    return httpx.Response(200, headers={"content-type": "text/event-stream"}, content=body)
