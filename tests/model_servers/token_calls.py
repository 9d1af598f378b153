"""The calls with which token mode is compared, and what may differ in their replies."""

from __future__ import annotations

from typing import Any

from tests.model_servers.calls import variants_of
from tests.model_servers.servers import CONTEXT_TOKENS, MODEL

QUESTION = [{"role": "user", "content": "Weather in Zürich?"}]
SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}, "days": {"type": "integer"}}}
WEATHER = {"name": "weather", "parameters": SCHEMA}
IN_REASONING, IN_TOOL_CALL, STOP = 6, 45, "ND OF REP"
_GREEDY = {"model": MODEL, "temperature": 0}
_CHAT = _GREEDY | {"messages": QUESTION, "max_tokens": 99}


def _variants(tool: dict[str, Any], limit: str, stop: str) -> dict[str, Any]:
    return {
        "tools": {"tools": [tool]},
        "cut in reasoning": {limit: IN_REASONING},
        "cut in a tool call": {"tools": [tool], limit: IN_TOOL_CALL},
        "stop string": {stop: ["never", STOP]},
        "alias": {"model": "policy"},
    }


_FUNCTION = {"type": "function", "function": WEATHER}
# For the model of programs/reasoning_model.py.
REASONING = (
    *variants_of("chat", "/v1/chat/completions", _CHAT, {
        **_variants(_FUNCTION, "max_tokens", "stop"),
        "stop string shown": {"stop": STOP, "include_stop_str_in_output": True},
        "stop at once": {"stop": "<think>"},
        "stop token": {"stop_token_ids": [30]},
        "special tokens": {"ignore_eos": True, "max_tokens": 32},
        "tools unused": {"tools": [_FUNCTION], "tool_choice": "none"},
        "own tokens": {"logprobs": True, "return_token_ids": True},
        "usage": {"stream_options": {"include_usage": True}},
    }),
    *variants_of("messages", "/v1/messages", _CHAT, {
        **_variants({"name": "weather", "input_schema": SCHEMA}, "max_tokens", "stop_sequences"),
        "no thinking": {"thinking": {"type": "disabled"}},
    }),
    *variants_of("responses", "/v1/responses", _GREEDY | {"input": QUESTION}, {
        **_variants(WEATHER | {"type": "function"}, "max_output_tokens", "stop"),
        "custom tool": {"tools": [{"type": "custom", "name": "weather"}]},
        "namespace": {"tools": [{
            "type": "namespace", "name": "sky", "description": "",
            "tools": [{"type": "function", "name": "rain"}],
        }]},
        "options": {
            "instructions": "Be brief.", "reasoning": {"effort": "low"}, "metadata": {"a": "b"},
            "text": {"verbosity": "low"}, "parallel_tool_calls": False, "top_p": 0.5,
        },
    }),
)  # fmt: skip
_LOOK = {"tools": [{"type": "function", "function": WEATHER | {"name": "look"}}]}
# For programs/sglang_server.py.
SCRIPTED = tuple(variants_of("chat", "/v1/chat/completions", _CHAT, {
    "tools": _LOOK,
    "cut in reasoning": {"max_tokens": 3},
    "cut in a tool call": _LOOK | {"max_tokens": 20},
    "no thinking": {"chat_template_kwargs": {"enable_thinking": False}},
    "own logprobs": {"logprobs": True},
    "bad parameter": {"temperature": -1},
    "too long": {"max_tokens": CONTEXT_TOKENS},
}))  # fmt: skip

_TEXTS = (
    "content",
    "reasoning",
    "reasoning_content",
    "arguments",
    "delta",
    "text",
    "thinking",
    "partial_json",
)
_IGNORED = ("system_fingerprint", "sequence_number", "signature")


def comparable(answer: dict[str, Any]) -> dict[str, Any]:
    """Merge consecutive deltas of a client's answer, because a stream may be cut anywhere."""
    merged: list[Any] = []
    for line in answer["said"]:
        if isinstance(line, str) and (not line or line.endswith("delta")):
            continue
        event = _without_ignored(line[1] if isinstance(line, list) else line)
        match event:  # In a stream, vLLM does not count tokens that are only part of a character.
            case {"type": "response.completed", "response": {"usage": usage}} if "🦜" in str(event):
                del usage["output_tokens_details"]["reasoning_tokens"]
        if merged and (kind := _delta_kind(event)) and kind == _delta_kind(merged[-1]):
            event = _merge(merged.pop(), event)
        merged.append(event)
    return answer | {"said": merged}


def _without_ignored(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _without_ignored(item) for key, item in value.items() if key not in _IGNORED}
    if isinstance(value, list):
        return list(map(_without_ignored, value))
    return value


def _delta_kind(event: Any) -> Any:
    match event:
        case {"choices": [{"delta": _}]}:
            return "chat"
        case {"delta": {"type": kind}} | {"delta": str(), "type": kind}:
            return kind
    return None


def _merge(old: Any, new: Any, name: str = "") -> Any:
    if old is None or new is None:
        return new if old is None else old
    if isinstance(old, dict):
        return {key: _merge(old.get(key), new.get(key), key) for key in old | new}
    if name in ("choices", "tool_calls") and old[-1]["index"] == new[0]["index"]:
        return [*old[:-1], _merge(old[-1], new[0]), *new[1:]]
    return old + new if isinstance(old, list) or name in _TEXTS else new
