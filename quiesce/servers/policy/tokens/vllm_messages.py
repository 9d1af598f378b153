"""Writes replies of the Messages API as vLLM does. This module is a `ReplyWriter`."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from typing import Any

from quiesce.models.apis import chat, messages
from quiesce.servers.policy.tokens.interface import Unsupported
from quiesce.servers.policy.tokens.routes import (
    JsonObject,
    without_nulls,
)
from quiesce.servers.policy.tokens.vllm_chat import finish_reason
from quiesce.servers.policy.tokens.vllm_parser import (
    ParsedGeneration,
)
from quiesce.util.json_values import mapping, mappings


def use_low_effort(request: JsonObject) -> bool:
    """Replace disabled thinking with a low effort, in place. Return whether it was disabled."""
    if not _disables_thinking(request):
        return False
    del request["thinking"]
    request["output_config"] = {**mapping(request.get("output_config")), "effort": "low"}
    return True


def _disables_thinking(request: JsonObject) -> bool:
    return mapping(request.get("thinking")).get("type") == "disabled"


def chat_options(request: JsonObject) -> JsonObject:
    blocks = (block for turn in request["messages"] for block in mappings(turn.get("content")))
    if any(block.get("type") in ("tool_addition", "tool_removal") for block in blocks):
        raise Unsupported("its messages add or remove tools")
    effort = mapping(request.get("output_config")).get("effort")
    options = {
        "chat_template_kwargs": request.get("chat_template_kwargs"),
        "reasoning_effort": "none" if _disables_thinking(request) else effort,
    }
    if tools := mappings(request.get("tools")):
        is_serial = mapping(request.get("tool_choice")).get("disable_parallel_tool_use")
        options |= {
            "tools": [
                chat.function(
                    tool["name"], parameters=tool.get("input_schema"), strict=tool.get("strict")
                )
                for tool in tools
            ],
            "tool_choice": _tool_choice(request),
            "parallel_tool_calls": not is_serial,
        }
    return options


def _tool_choice(request: JsonObject) -> Any:
    choice = mapping(request.get("tool_choice"))
    kind = choice.get("type", "auto")
    return chat.function(choice["name"]) if kind == "tool" else {"any": "required"}.get(kind, kind)


def invalid_arguments(generation: ParsedGeneration) -> str:
    """Return vLLM's error for a tool call that only a stream can carry, or "" if there is none."""
    for call in generation.message.calls:
        try:
            value = json.loads(call.arguments)
            json.dumps(value, ensure_ascii=False, allow_nan=False).encode()
        except (ValueError, RecursionError) as error:
            return str(error)
        if not isinstance(value, dict | None):
            return (
                "1 validation error for AnthropicContentBlock\ninput\n"
                "  Input should be a valid dictionary "
                f"[type=dict_type, input_value={value!r:.50}, input_type={type(value).__name__}]"
            )
    return ""


def body(request: JsonObject, generation: ParsedGeneration) -> JsonObject:
    blocks = [without_nulls(block) for block, _ in _blocks(generation)]
    return _head(generation) | {
        "content": blocks or [{"type": "text", "text": ""}],
        **without_nulls(_ending(request, generation, streamed=False)),
        "usage": _usage(generation),
    }


def events(request: JsonObject, generation: ParsedGeneration) -> Iterator[Any]:
    usage = {"input_tokens": len(generation.prompt_ids), "output_tokens": 0}
    empty: JsonObject = {"content": [], "stop_reason": None, "stop_sequence": None, "usage": usage}
    yield {"type": "message_start", "message": _head(generation) | empty}
    for index, (block, arguments) in enumerate(_blocks(generation)):
        yield from messages.block_events(index, block, arguments)
    ending = _ending(request, generation, streamed=True)
    yield {"type": "message_delta", "delta": ending, "usage": _usage(generation)}
    yield {"type": "message_stop"}


def keep_alive(_request: JsonObject, _generation: ParsedGeneration) -> JsonObject:
    return {"type": "ping"}


def _head(generation: ParsedGeneration) -> JsonObject:
    return {"id": generation.id, "type": "message", "role": "assistant", "model": generation.model}


def _blocks(generation: ParsedGeneration) -> Iterator[tuple[JsonObject, str]]:
    """Yield each content block, with the text of its arguments if it is a tool call."""
    message = generation.message
    if message.reasoning:
        yield {"type": "thinking", "thinking": message.reasoning, "signature": uuid.uuid4().hex}, ""
    if message.content:
        yield {"type": "text", "text": message.content}, ""
    for call in message.calls:
        block = {"type": "tool_use", "id": call.id, "name": call.name, "input": call.input}
        yield block, call.arguments


def _ending(request: JsonObject, generation: ParsedGeneration, *, streamed: bool) -> JsonObject:
    finish, calls = (
        finish_reason(generation, _tool_choice(request), streamed=streamed),
        generation.message.calls,
    )
    if finish == "length":
        return {"stop_reason": "max_tokens", "stop_sequence": None}
    if isinstance(generation.stop_reason, str) and not (calls and calls[-1].input is not None):
        return {"stop_reason": "stop_sequence", "stop_sequence": generation.stop_reason}
    reason = "tool_use" if calls or finish == "tool_calls" else "end_turn"
    return {"stop_reason": reason, "stop_sequence": None}


def _usage(generation: ParsedGeneration) -> JsonObject:
    cached = generation.cached_tokens
    cache = {"cache_creation_input_tokens": 0, "cache_read_input_tokens": cached}
    return {
        "input_tokens": len(generation.prompt_ids) - (cached or 0),
        "output_tokens": len(generation.ids),
        **({} if cached is None else cache),
    }
