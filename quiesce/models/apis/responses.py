"""OpenAI's POST /v1/responses, with the extensions of vLLM and NeMo Gym."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from quiesce.models.apis import chat, fields
from quiesce.models.apis.api import (
    ABORT,
    DONE,
    ERROR,
    Generation,
    ModelApi,
    Output,
    has_error,
    is_event,
)
from quiesce.models.apis.content import (
    ASSISTANT,
    Message,
    joined,
    messages_of,
)
from quiesce.util.json_values import mapping, mappings

LOGPROBS, MESSAGES = "message.output_text.logprobs", "enable_response_messages"
BROUGHT = {
    "logprobs": frozenset({f"include:{LOGPROBS}"}),
    "top_logprobs": frozenset({f"include:{LOGPROBS}", "top_logprobs"}),
    "token_ids": frozenset({chat.IDS}),
    "prompt_token_ids": frozenset({chat.IDS}),
    "input_messages": frozenset({MESSAGES}),
    "output_messages": frozenset({MESSAGES}),
}
FINAL = ("response.completed", "response.incomplete")
UNFINISHED = {"cancelled": ABORT, "failed": ERROR}  # finish reasons by a response's status


def outputs(reply: Any) -> list[Output]:
    """Return the token ids and logprobs in a Responses API reply, for each generation.

    NeMo Gym may put a generation in each output item. Otherwise the whole reply is one.
    """
    top = mapping(reply)
    items = mappings(top.get("output"))
    places = (top, {"logprobs": fields.merged(_parts(items))["logprobs"]})
    has_output = items or top.get("token_ids") is not None
    return fields.trained_outputs(items) or ([fields.output(places, items)] if has_output else [])


def finish_reasons(reply: Any) -> list[str]:
    """Return the reason why a response is incomplete, or else its status."""
    top = mapping(reply)
    reason = mapping(top.get("incomplete_details")).get("reason")
    status = fields.finish_reason(top.get("status"))
    return [UNFINISHED.get(status) or fields.finish_reason(reason) or status]


def fold(events: Sequence[Any]) -> Any:
    """Return the final event's response, with missing logprobs and ids from other events."""
    final = next(filter(is_event(*FINAL), reversed(events)), None)
    deltas = [*filter(is_event("response.output_text.delta"), events)]
    ids = fields.joined(events, "token_ids")
    response = mapping(mapping(final).get("response"))
    reply: dict[str, Any] = {**fields.merged(deltas), "token_ids": ids, **response}
    if deltas and not reply.get("output"):
        reply["output"] = [{"content": fields.text(deltas, "delta")}]
    return reply


def has_failed(event: Any) -> bool:
    """Return whether a reply or stream event reports an error or a failed response."""
    return has_error(event) or mapping(event).get("type") == "response.failed"


def strip(reply: Any, names: frozenset[str], first: Any) -> None:
    """Remove the token fields `names` from a Responses API reply or stream event, in place.

    `first` is the stream's first event, which shows whether this server omits fields or nulls them.
    """
    top, head = mapping(reply), mapping(mapping(first).get("response", first))
    # OpenAI's responses have `store` and `top_logprobs`, and use [] and 0 where vLLM and SGLang use
    # null.
    is_vllms = {"top_logprobs", "truncation"} <= head.keys() and head.get("store") is None
    is_sglangs = "store" in head and "top_logprobs" not in head
    nullable = names if "instructions" in head else ()  # LiteLLM's events have nulls in items only
    response, logprobs = mapping(top.get("response", reply)), names & {"logprobs"}
    if is_vllms:
        fields.strip(response, names - logprobs, nullable)
    else:
        for place in (reply, response):
            fields.strip(place, names - {"logprobs", "top_logprobs"})
    parts, of_item = [top.get("part"), *_parts(response.get("output"))], _parts([top.get("item")])
    for some, written in ((parts, nullable), (of_item, names)):
        for part in some:
            if (is_vllms or is_sglangs) and mapping(part).get("logprobs"):
                fields.strip(part, logprobs, written)
    for part in (reply, *parts, *of_item):
        if logprobs and isinstance(part, dict) and part.get("logprobs"):
            part["logprobs"] = []


def _parts(items: Any) -> list[Any]:
    """Return the content parts of all these output items as one list."""
    return [part for item in mappings(items) for part in mappings(item.get("content"))]


def messages(reply: Any) -> list[Message]:
    """Return a Responses API reply as one readable message, or [] if it has no output."""
    items = mappings(mapping(reply).get("output"))
    return (
        [joined(ASSISTANT, [one for item in items for one in messages_of(item)])] if items else []
    )


# -- scripted replies ------------------------------------------------------------------------------


def reply(generation: Generation) -> dict[str, Any]:
    """Build the /v1/responses body for a scripted reply."""
    items = [_message(generation)] if generation.text or not generation.tool_calls else []
    asked, generated = len(generation.prompt_ids), len(generation.ids)
    return _head(generation, "completed") | {
        "output": [*items, *(_call_item(*call) for call in generation.numbered_calls())],
        "usage": {
            "input_tokens": asked,
            "input_tokens_details": {"cached_tokens": 0},
            "output_tokens": generated,
            "output_tokens_details": {"reasoning_tokens": 0},
            "total_tokens": asked + generated,
        },
        "prompt_token_ids": generation.prompt_ids,
        "token_ids": generation.ids,
        "logprobs": generation.logprobs,
    }


def events(generation: Generation) -> Iterator[dict[str, Any]]:
    """Yield events as OpenAI does: `added`, deltas and `done` for each item."""
    for number, event in enumerate(_events(generation)):
        yield event | {"sequence_number": number}


def _events(generation: Generation) -> Iterator[dict[str, Any]]:
    """Yield the stream events of a scripted reply, without sequence numbers."""
    yield {"type": "response.created", "response": _head(generation, "in_progress")}
    whole = reply(generation)
    for index, item in enumerate(whole["output"]):
        place = {"output_index": index}
        empty: dict[str, Any] = {"content": []} if "content" in item else {"arguments": ""}
        begun = item | {"status": "in_progress"} | empty
        yield {"type": "response.output_item.added", "item": begun, **place}
        yield from content_events(item, {"item_id": item["id"], **place})
        yield {"type": "response.output_item.done", "item": item, **place}
    yield {"type": "response.completed", "response": whole}


def content_events(item: dict[str, Any], place: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the events that stream one item's content. `place` has the fields that locate it."""
    if item["type"] == "function_call":
        kind, arguments = "response.function_call_arguments", item["arguments"]
        if arguments:
            yield {"type": f"{kind}.delta", "delta": arguments, **place}
        yield {"type": f"{kind}.done", "arguments": arguments, "name": item["name"], **place}
        return
    if item["type"] == "custom_tool_call":
        yield {"type": "response.custom_tool_call_input.delta", "delta": item["input"], **place}
        yield {"type": "response.custom_tool_call_input.done", "input": item["input"], **place}
        return
    [part], place = item["content"], place | {"content_index": 0}
    logprobs = {"logprobs": part["logprobs"] or []} if "logprobs" in part else {}
    yield {"type": "response.content_part.added", "part": part | logprobs | {"text": ""}, **place}
    yield {"type": f"response.{part['type']}.delta", "delta": part["text"], **logprobs, **place}
    yield {"type": f"response.{part['type']}.done", "text": part["text"], **logprobs, **place}
    yield {"type": "response.content_part.done", "part": part, **place}


def _head(generation: Generation, status: str) -> dict[str, Any]:
    """Return a scripted response object that has no output yet."""
    return {
        "id": f"resp_{generation.number}", "object": "response", "created_at": generation.number,
        "status": status, "model": generation.model, "output": [], "parallel_tool_calls": True,
        "tool_choice": "auto", "tools": [], "error": None, "incomplete_details": None,
        "instructions": None, "metadata": {}, "temperature": 1.0, "top_p": 1.0,
    }  # fmt: skip


def _message(generation: Generation) -> dict[str, Any]:
    """Build the output item that holds a scripted reply's text."""
    logprobs = generation.chat_logprobs()
    part = {"type": "output_text", "text": generation.text, "annotations": [], "logprobs": logprobs}
    return {
        "id": f"msg_{generation.number}", "type": "message", "role": "assistant",
        "status": "completed", "content": [part],
    }  # fmt: skip


def _call_item(call_id: str, name: str, arguments: str) -> dict[str, Any]:
    """Build the output item for one tool call."""
    return {
        "id": f"fc_{call_id}", "type": "function_call", "status": "completed",
        "call_id": call_id, "name": name, "arguments": arguments,
    }  # fmt: skip


API = ModelApi(
    name="responses",
    path="/responses",
    prompt="input",
    outputs=outputs,
    fold=fold,
    reply_key="output",
    owns_event=lambda event: str(event.get("type")).partition(".")[0] == "response",
    fold_messages=fold,
    messages=messages,
    strip=strip,
    reply=reply,
    events=events,
    finish_reasons=finish_reasons,
    hides_aborts=True,  # vLLM reports an abort as "completed"
    asks=(
        {"include": [LOGPROBS], chat.IDS: True, MESSAGES: True},
        {"include": [LOGPROBS]},
        {},
    ),
    brought=BROUGHT,
    hint="NeMo Gym's model server gives them with return_token_id_information: true; vLLM gives "
    "ids as raw messages, and logprobs where it knows `include`",
    is_last=is_event(*FINAL, DONE),
    has_failed=has_failed,
)
