"""Writes chat completions as vLLM does. This module is a `ReplyWriter`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from quiesce.models.apis import chat
from quiesce.models.apis.api import DONE
from quiesce.servers.policy.tokens.interface import Unsupported
from quiesce.servers.policy.tokens.routes import (
    JsonObject,
    reject_options,
    without_nulls,
)
from quiesce.servers.policy.tokens.vllm_parser import (
    ParsedGeneration,
)
from quiesce.util.json_values import mapping

UNSUPPORTED = ("echo", "return_prompt_text", "return_tokens_as_token_ids", "logprob_token_ids")
_NULL_IN_REPLY = (
    "service_tier", "system_fingerprint", "prompt_logprobs", "prompt_text", "kv_transfer_params",
    "ec_transfer_params", "metrics",
)  # fmt: skip
_NULL_IN_MESSAGE = ("refusal", "annotations", "audio", "function_call")


def chat_options(request: JsonObject) -> JsonObject:
    reject_options(request, UNSUPPORTED)
    if not request.get("add_generation_prompt", True):
        raise Unsupported("it turns off add_generation_prompt")
    return request


def finish_reason(generation: ParsedGeneration, tool_choice: Any, *, streamed: bool) -> str:
    """Return a chat completion's finish reason. A call of a named tool ends with "stop"."""
    has_stopped, has_calls = generation.finish_reason == "stop", bool(generation.message.calls)
    called = has_calls and has_stopped
    if generation.hides_cuts and not streamed:
        called = has_stopped if tool_choice == "required" else has_calls
    return "tool_calls" if called and not mapping(tool_choice) else generation.finish_reason


def body(request: JsonObject, generation: ParsedGeneration) -> JsonObject:
    parsed = generation.message
    message = {
        "role": "assistant",
        "content": parsed.content,
        **dict.fromkeys(_NULL_IN_MESSAGE),
        **({"tool_calls": _calls(generation)} if parsed.calls else {}),
        "reasoning": parsed.reasoning,
    }
    choice = {"index": 0, "message": message, **_ending(request, generation, streamed=False)}
    return {
        **_head(generation, "chat.completion"),
        "choices": [choice | {"routed_experts": generation.routed_experts}],
        "usage": _usage(generation),
        "prompt_token_ids": list(generation.prompt_ids) if request.get(chat.IDS) else None,
        **dict.fromkeys(_NULL_IN_REPLY),
    }


def events(request: JsonObject, generation: ParsedGeneration) -> Iterator[Any]:
    head, parsed = _head(generation, "chat.completion.chunk"), generation.message
    options, usage = mapping(request.get("stream_options")), without_nulls(_usage(generation))
    cache = usage.pop("prompt_tokens_details", None)
    if options.get("include_usage") and options.get("continuous_usage_stats"):
        head["usage"] = {"completion_tokens_details": None, **usage}
    choice = {"index": 0, "logprobs": None, "finish_reason": None}
    yield head | {
        "choices": [choice | {"delta": {"role": "assistant", "content": ""}}],
        "prompt_token_ids": list(generation.prompt_ids) if request.get(chat.IDS) else None,
        "prompt_text": None,
    }
    deltas: list[JsonObject] = [{"reasoning": parsed.reasoning}, {"content": parsed.content}]
    deltas += [{"tool_calls": [call | {"index": n}]} for n, call in enumerate(_calls(generation))]
    for delta in deltas:
        if any(delta.values()):
            yield head | {"choices": [choice | {"delta": delta, "token_ids": None}]}
    yield head | {"choices": [choice | {"delta": {}} | _ending(request, generation, streamed=True)]}
    if options.get("include_usage"):
        details = {"prompt_tokens_details": without_nulls(cache)} if cache else {}
        yield head | {"choices": [], "usage": usage | details}
    yield DONE


def keep_alive(request: JsonObject, generation: ParsedGeneration) -> JsonObject:
    first: JsonObject = next(events(request, generation))
    del first["prompt_token_ids"], first["prompt_text"]
    first["choices"][0]["delta"] = {}
    return first


def _head(generation: ParsedGeneration, kind: str) -> JsonObject:
    return {
        "id": generation.id,
        "object": kind,
        "created": generation.created,
        "model": generation.model,
    }


def _calls(generation: ParsedGeneration) -> list[JsonObject]:
    return [chat.tool_call(call.id, call.name, call.arguments) for call in generation.message.calls]


def _ending(request: JsonObject, generation: ParsedGeneration, *, streamed: bool) -> JsonObject:
    return {
        "logprobs": generation.logprobs,
        "finish_reason": finish_reason(generation, request.get("tool_choice"), streamed=streamed),
        "stop_reason": generation.stop_reason,
        "token_ids": generation.ids if request.get(chat.IDS) else None,
    }


def _usage(generation: ParsedGeneration) -> JsonObject:
    cached, reasoning = generation.cached_tokens, generation.reasoning_tokens
    cache = {"cached_tokens": cached, "created_cache_tokens": 0, "multimodal_tokens": None}
    return {
        **chat.token_counts(len(generation.prompt_ids), len(generation.ids)),
        "prompt_tokens_details": None if cached is None else cache,
        "completion_tokens_details": None if reasoning is None else {"reasoning_tokens": reasoning},
    }
