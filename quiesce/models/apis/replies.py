"""Extracts the messages and token counts from a model's response.

The API is recognized by the response's shape, because several APIs share a path and not every
journal has the requests that would tell them apart.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterable, Mapping
from typing import Any, TypedDict

from quiesce.models.apis import (
    chat,
    fields,
    generate,
    messages,
    responses,
    sse,
    tgi,
)
from quiesce.models.apis.content import (
    ASSISTANT,
    Message,
    message,
    without_base64,
)
from quiesce.util.json_values import json_of, mapping, mappings
from quiesce.util.reply import Reply

_CALLS_TOOLS = re.compile(
    rb'"tool_calls"\s*:\s*\[\s*\{|"type"\s*:\s*"(tool_use|(function|custom_tool|local_shell)_call)"'
)
_ID = re.compile(rb'"(?:call_)?id"\s*:\s*"([^"\\]+)"')
_TEXT = re.compile(
    rb'"(?:text|content|thinking|reasoning|reasoning_content|arguments|partial_json)"'
    rb'\s*:\s*("(?:[^"\\]++|\\.)*+")'
)


# The order in which a response's API is guessed. SGLang's is the least distinctive.
_BY_SHAPE = chat.API, responses.API, messages.API, tgi.API, generate.API
USAGE, USAGE_BYTES = b'"usage":', 2000
_PROMPT = (
    *("prompt_tokens", "input_tokens"),
    # Anthropic counts these separately
    *("cache_read_input_tokens", "cache_creation_input_tokens"),
)
_GENERATED = ("completion_tokens", "output_tokens", "generated_tokens")


class Tokens(TypedDict):
    """Token counts. A count is None if the responses do not report it."""

    prompt: int | None
    generated: int | None


def body_text(body: bytes) -> str:
    """Decode a body for display, with placeholders for binary data and base64."""
    try:
        return without_base64(body.decode())
    except UnicodeDecodeError:
        return f"[{len(body):,} bytes of binary data]"


def parsed(body: bytes) -> Any:
    """Parse a JSON response, or merge a stream into its non-streaming form. Otherwise None."""
    if (value := json_of(body)) is not None:
        return value
    events = mappings([sse.data_of(event) for event in sse.split_events(body)])
    with contextlib.suppress(TypeError, KeyError):  # the `fold` functions assume some field types
        return _folded(events)
    return None


def _folded(events: list[dict[str, Any]]) -> Any:
    """Merge stream events into one response, or return None if they are of no known API."""
    api = next((api for api in _BY_SHAPE if any(map(api.owns_event, events))), None)
    return None if api is None else api.fold_messages(events)


# -- messages ----------------------------------------------------------------------------------


def messages_in(reply: Any, body: bytes) -> list[Message]:
    """Return a readable message for each choice in `reply`, which is `body` parsed.

    If its format is unknown, the only message is the text of `body`.
    """
    found = next(filter(None, (api.messages(reply) for api in _BY_SHAPE)), None)
    return found or [message(ASSISTANT, body_text(body))]


def _answers(reply: Any) -> list[dict[str, Any]]:
    """Return a response as a list of dicts, whether it is one object or a batch."""
    return mappings(reply if isinstance(reply, list) else [reply])


def stop_of(reply: Any) -> str | None:
    """Return why the model stopped, in the API's own terms."""
    top = next(iter(_answers(reply)), {})
    places = (*mappings(top.get("choices"))[:1], top.get("meta_info"), top.get("details"))
    incomplete = mapping(top.get("incomplete_details")).get("reason")
    reason = fields.last(places, "finish_reason") or top.get("stop_reason") or incomplete
    reason = mapping(reason).get("type", reason)
    return reason if isinstance(reason, str) else None


# -- tokens ------------------------------------------------------------------------------------


def tokens_in(body: bytes) -> Tokens:
    """Return the token counts from the response's usage, or else from its token ids.

    The usage is near the end of the body, so most responses need not be parsed in full.
    """
    at = body.rfind(USAGE)
    if at >= 0 and b"message_start" not in body[:64]:  # Anthropic streams split the usage in two
        rest = body[at + len(USAGE) : at + USAGE_BYTES].decode(errors="replace").lstrip()
        with contextlib.suppress(ValueError, RecursionError):
            counted = _usage_tokens(json.JSONDecoder().raw_decode(rest)[0])
            if None not in counted.values():
                return counted
    return total(map(_answer_tokens, _answers(parsed(body)) or [{}]))


def _answer_tokens(answer: Mapping[str, Any]) -> Tokens:
    """Return one response object's token counts, from its usage or else its token ids."""
    counted = _usage_tokens(answer.get("usage") or answer.get("meta_info") or answer.get("details"))
    api = next((api for api in _BY_SHAPE if api.reply_key in answer), generate.API)
    with contextlib.suppress(TypeError):
        if outputs := api.outputs(answer):
            if counted["generated"] is None:
                counted["generated"] = _sum(None if o.ids is None else len(o.ids) for o in outputs)
            if counted["prompt"] is None:
                counted["prompt"] = len(outputs[0].prompt_ids or ()) or None
    return counted


def _usage_tokens(usage: Any) -> Tokens:
    """Read the prompt and generated token counts from any model API's usage object."""
    counts = {name: n for name, n in mapping(usage).items() if type(n) is int and 0 <= n < 1 << 40}
    prompt = [counts[name] for name in _PROMPT if name in counts]
    return Tokens(
        prompt=counts.get("prompt_tokens", sum(prompt) if prompt else None),
        generated=next((counts[name] for name in _GENERATED if name in counts), None),
    )


def total(counts: Iterable[Tokens]) -> Tokens:
    """Add up token counts. A total is None if any term is, as a partial sum would mislead."""
    each = list(counts)
    return Tokens(
        prompt=_sum(tokens["prompt"] for tokens in each),
        generated=_sum(tokens["generated"] for tokens in each),
    )


def _sum(counts: Iterable[int | None]) -> int | None:
    """Add up the counts, or return None if any of them is None."""
    each = list(counts)
    return None if None in each else sum(filter(None, each))


# -- searching a reply of any API, streamed or not -----------------------------------------------
# The patterns cannot match inside generated text, because JSON escapes its quotes.


def calls_tools(reply: Reply) -> bool:
    """Return whether the reply succeeded and contains a tool call."""
    return reply.good and _CALLS_TOOLS.search(reply.body) is not None


def ids_in(reply: Reply) -> set[str]:
    """Return the values of all `id` and `call_id` fields in the reply."""
    return {found.decode(errors="replace") for found in _ID.findall(reply.body)}


def text_in(reply: Reply) -> str:
    """Return all that the model wrote, with its reasoning and the arguments of its tool calls."""
    return "".join(json_of(found) or "" for found in _TEXT.findall(reply.body))
