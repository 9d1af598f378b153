"""Tells a finished reply from an aborted one, in the APIs that report both alike (W53)."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from quiesce.servers.policy.response_parser import ModelReply
from quiesce.servers.policy.tokens.interface import Send
from quiesce.util.json_values import json_of, mapping, mappings

_NEVER_ABORTS = frozenset({"max_output_tokens", "max_tokens", "stop_sequence"})


async def is_hidden_abort(
    reply: ModelReply, send: Send, is_paused: Callable[[bool], Awaitable[bool]]
) -> bool:
    """Return whether a successful reply has ended during a pause, and shows no natural end.

    A pause may also let generations finish, so it proves no abort by itself.

    Args:
        is_paused: Returns whether a model server is paused. Its argument says to ask vLLM even
            without `pause_routes`, which is done only if the reply can show how it ended.
    """
    if not (reply.format.hides_aborts and reply.succeeded):
        return False
    # For gpt-oss, vLLM reports any reply without output as one that has reached its limit.
    if _NEVER_ABORTS.intersection(reply.finish_reasons) and reply.format.messages(reply.data):
        return False
    raw = _raw_messages(reply.data)
    if not await is_paused(raw is not None):
        return False
    return not (raw and await _ends_with_stop(raw[-1], send))


def _raw_messages(data: Any) -> Sequence[Mapping[str, Any]] | None:
    """Return the unparsed text and token ids that vLLM adds to a Responses reply, if it has."""
    listed = mapping(data).get("output_messages")
    if not isinstance(listed, list):
        return None
    messages = mappings(listed)
    return messages if all(one.get("type") == "raw_message_tokens" for one in messages) else None


async def _ends_with_stop(raw: Mapping[str, Any], send: Send) -> bool:
    """Return whether the text lacks its last token, as it does after a stop token or string."""
    last = list(raw.get("tokens") or ())[-1:]
    response = await send("/detokenize", json.dumps({"tokens": last}).encode())
    piece = mapping(json_of(response.content)).get("prompt")
    if not isinstance(piece, str) or "\N{REPLACEMENT CHARACTER}" in piece:  # part of a character
        return False
    return not str(raw.get("message")).endswith(piece)
