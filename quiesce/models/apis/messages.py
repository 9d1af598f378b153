"""Anthropic's POST /v1/messages.

The API has no field for tokens. Servers that return them put them next to `content`, or inside its
blocks as NeMo Gym does.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any

from quiesce.models.apis import chat, fields
from quiesce.models.apis.api import (
    ABORT,
    DONE,
    Generation,
    ModelApi,
    Output,
    is_event,
)
from quiesce.models.apis.content import (
    ASSISTANT,
    Message,
    joined,
    messages_of,
)
from quiesce.util.json_values import mapping, mappings


def outputs(reply: Any) -> list[Output]:
    """Return the token ids and logprobs in an Anthropic-style reply, for each generation.

    NeMo Gym may put a generation in each content block. Otherwise the whole reply is one.
    """
    top = mapping(reply)
    whole = [fields.output([top], top["content"])] if "content" in top else []
    return fields.trained_outputs(mappings(top.get("content"))) or whole


def finish_reasons(reply: Any) -> list[str]:
    """Return the stop reason, or ABORT if there is none.

    The API has no value for an abort, so vLLM omits `stop_reason`.
    """
    top = mapping(reply)
    return [fields.finish_reason(top.get("stop_reason")) or ABORT] if "content" in top else []


def fold(events: Sequence[Any]) -> Any:
    """Merge an Anthropic-style stream into one reply with all its token ids and logprobs."""
    places = [*events, *fields.at(events, "message"), *fields.at(events, "delta")]
    blocks = fields.by_index(mappings([*events]))
    content, reason = list(map(_block, blocks)), fields.last(places, "stop_reason")
    return fields.merged(places) | {"content": content, "stop_reason": reason}


def _block(pieces: list[dict[str, Any]]) -> dict[str, Any]:
    """Merge the stream events of one content block into a complete block."""
    begun = mapping(fields.last(pieces, "content_block"))
    return {**begun, "text": fields.text(fields.at(pieces, "delta"), "text")}


def strip(reply: Any, names: frozenset[str], _first: Any) -> None:
    """Remove these fields from a reply or an event, in place."""
    for place in (reply, mapping(reply).get("message"), mapping(reply).get("delta")):
        fields.strip(place, names)


def fold_messages(events: Sequence[Any]) -> Any:
    """Merge an Anthropic-style stream into one reply, with complete content blocks and usage."""
    begun = mapping(fields.last(events, "message"))
    usage = {**mapping(begun.get("usage")), **mapping(fields.last(events, "usage"))}
    blocks = fields.by_index(event for event in events if "index" in event)
    stop = fields.last(fields.at(events, "delta"), "stop_reason")
    content = list(map(_complete_block, blocks))
    return fold(events) | {"content": content, "usage": usage, "stop_reason": stop}


def _complete_block(events: Sequence[Any]) -> dict[str, Any]:
    """Merge the events of one content block in an Anthropic stream into that block."""
    deltas, block = fields.at(events, "delta"), dict(mapping(fields.last(events, "content_block")))
    for name, piece in (("text", "text"), ("thinking", "thinking"), ("input", "partial_json")):
        if text := fields.text(deltas, piece):
            block[name] = text
    return block


def messages(reply: Any) -> list[Message]:
    """Return an Anthropic-style reply as one readable message, or [] if it has no `content`."""
    if "content" not in mapping(reply):
        return []
    return [joined(ASSISTANT, messages_of({"role": ASSISTANT, "content": reply["content"]}))]


# -- scripted replies ------------------------------------------------------------------------------


def reply(generation: Generation) -> dict[str, Any]:
    """Build the /v1/messages body for a scripted reply."""
    calls = [
        {"type": "tool_use", "id": f"toolu_{call_id}", "name": name, "input": json.loads(arguments)}
        for call_id, name, arguments in generation.numbered_calls()
    ]
    text = [{"type": "text", "text": generation.text}] if generation.text or not calls else []
    return _head(generation) | {
        "content": [*text, *calls],
        "stop_reason": "tool_use" if calls else "end_turn",
        "token_ids": generation.ids,
        "logprobs": {"content": generation.chat_logprobs()},
    }


def events(generation: Generation) -> Iterator[dict[str, Any]]:
    """Yield events as Anthropic does: a start, a delta and a stop for each block."""
    whole = reply(generation)
    yield {"type": "message_start", "message": _head(generation)}
    for index, block in enumerate(whole["content"]):
        yield from block_events(index, block, json.dumps(block.get("input")))
    tokens = {name: whole[name] for name in ("usage", "token_ids", "logprobs")}
    ended = {"stop_reason": whole["stop_reason"], "stop_sequence": None}
    yield {"type": "message_delta", "delta": ended, **tokens}
    yield {"type": "message_stop"}


def block_events(index: int, block: dict[str, Any], arguments: str) -> Iterator[dict[str, Any]]:
    """Yield the events that stream one content block. `arguments` is a tool call's JSON text."""
    kind = block["type"]
    if kind == "tool_use":
        empty: dict[str, Any] = block | {"input": {}}
        deltas = [{"type": "input_json_delta", "partial_json": arguments}] if arguments else []
    else:
        empty = {"type": kind, kind: ""}
        deltas = [{"type": f"{name}_delta", name: block[name]} for name in block if name != "type"]
    yield {"type": "content_block_start", "index": index, "content_block": empty}
    for delta in deltas:
        yield {"type": "content_block_delta", "index": index, "delta": delta}
    yield {"type": "content_block_stop", "index": index}


def _head(generation: Generation) -> dict[str, Any]:
    """Return a scripted message that has no content yet, as a stream begins with."""
    return {
        "id": f"msg_{generation.number}",
        "type": "message",
        "role": "assistant",
        "model": generation.model,
        "content": [],
        "stop_reason": None,
        "stop_sequence": None,
        "usage": {
            "input_tokens": len(generation.prompt_ids),
            "output_tokens": len(generation.ids),
        },
        "prompt_token_ids": generation.prompt_ids,
    }


API = ModelApi(
    name="messages",
    path="/messages",
    prompt="messages",
    outputs=outputs,
    fold=fold,
    reply_key="content",
    owns_event=is_event("message_start", "content_block_start"),
    fold_messages=fold_messages,
    messages=messages,
    strip=strip,
    reply=reply,
    events=events,
    finish_reasons=finish_reasons,
    hides_aborts=True,  # SGLang reports an abort as "end_turn"
    asks=(chat.ALL_OPTIONS, {}),
    brought=chat.BROUGHT,
    hint="few servers give token ids in this API. Use token mode on vLLM, or have the agent call "
    "/v1/chat/completions. See docs/reference/model-servers.md",
    is_last=is_event("message_stop", DONE),
    sampling_names=frozenset({"temperature", "top_p", "top_k"}),
)
