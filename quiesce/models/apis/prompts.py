"""Compares or replaces the prompt of a request to any model, even in an API that is not parsed."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from quiesce.util.json_values import json_of, mapping

# With these, a provider extends a stored conversation or calls tools itself.
HAS_EFFECTS = re.compile(rb'"(conversation|container|mcp_servers|server_label)":')

_INSTRUCTIONS = ("system", "instructions", "systemInstruction", "system_instruction")
# With these, even the reply to a greeting can be one that the server cannot parse.
_CONSTRAINTS = ("tool_choice", "response_format", "structured_outputs", "guided_json")
_STORING = ("store", "background")
_GREETING = "Say OK."
_GREETING_TOKENS = 3
_PROMPTS = {
    "messages": [{"role": "user", "content": _GREETING}],
    "contents": [{"role": "user", "parts": [{"text": _GREETING}]}],
    **dict.fromkeys(("prompt", "input", "text"), _GREETING),
}
_LIMITS = dict.fromkeys(("max_tokens", "max_completion_tokens", "max_output_tokens"), 16)


def short_request(body: bytes, *, keeps_settings: bool = False) -> bytes | None:
    """Return a greeting for the same model in the same format, if that format is known."""
    request = mapping(json_of(body))
    prompt = next((name for name in _PROMPTS if name in request), None)
    if prompt is None:
        return None
    if keeps_settings and not HAS_EFFECTS.search(body):
        fields = {name: value for name, value in request.items() if name not in _INSTRUCTIONS}
    else:
        fields = {name: request[name] for name in ("model", "anthropic_version") if name in request}
        fields |= {name: limit for name, limit in _LIMITS.items() if name in request}
        if prompt == "messages" and _LIMITS.keys().isdisjoint(fields):
            fields["max_completion_tokens"] = 16  # A policy may ramble on any prompt.
    return _encoded(fields | {prompt: _PROMPTS[prompt]})


def similar_request(body: bytes, error: str) -> bytes | None:
    """Return a refused request with a greeting of as many words for each text, if it has any."""
    request = mapping(json_of(body))
    texts = {name: request[name] for name in (*_INSTRUCTIONS, *_PROMPTS) if name in request}
    greetings = _with_greetings(texts)
    # SGLang's images need their placeholders in the text.
    if greetings == texts or HAS_EFFECTS.search(body) or "image_data" in request:
        return None
    omitted = {name for name in _STORING if request.get(name)}
    omitted.update(name for name in _CONSTRAINTS if name not in error)
    return _encoded({name: request[name] for name in request if name not in omitted} | greetings)


def without_effects(body: bytes) -> bytes | None:
    """Return a greeting with the switches and numbers of a request that has effects."""
    greeting = short_request(body) if HAS_EFFECTS.search(body) else None
    if greeting is None:
        return None
    options = {
        name: value
        for name, value in mapping(json_of(body)).items()
        if (isinstance(value, int | float) or name == "include") and name not in _STORING
    }
    return _encoded({**options, **mapping(json_of(greeting))})


def _with_greetings(value: Any, name: str = "") -> Any:
    if isinstance(value, dict):
        return {key: _with_greetings(item, key) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_greetings(item, name) for item in value]
    if isinstance(value, str) and value and name in ("content", *_INSTRUCTIONS, *_PROMPTS):
        # A word has at least one token, so this fits wherever the text does.
        return _GREETING + " OK" * (len(value.split()) - _GREETING_TOKENS)
    return value


def _encoded(request: dict[str, Any]) -> bytes:
    text = json.dumps(request)
    if '"json_object"' in text:  # OpenAI's JSON mode needs that word in the prompt.
        text = text.replace(_GREETING, f"{_GREETING} Use json.")
    return text.encode()


def messages_key(body: bytes) -> int:
    """Return a key that is equal for requests with the same messages, to any model in any API."""
    request = mapping(json_of(body))
    return hash(tuple(_texts([request.get(name) for name in (*_INSTRUCTIONS, *_PROMPTS)])) or body)


def _texts(value: Any) -> Iterator[object]:
    if isinstance(value, dict):
        value = [value[name] for name in sorted(value.keys() - {"role", "type", "cache_control"})]
    if isinstance(value, list):
        for item in value:
            yield from _texts(item)
    elif value:
        yield value
