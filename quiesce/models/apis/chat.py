"""OpenAI's POST /v1/chat/completions, with the extensions of vLLM, SGLang, llama.cpp, NeMo Gym."""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from typing import Any

from quiesce.models.apis import fields, gaps
from quiesce.models.apis.api import (
    DONE,
    Generation,
    ModelApi,
    Output,
)
from quiesce.models.apis.content import (
    Message,
    message_of_choice,
)
from quiesce.util.json_values import mapping, mappings

IDS, META, PROMPT = "return_token_ids", "return_meta_info", "return_prompt_token_ids"
VERSIONS = "return_weight_versions"
ALL_OPTIONS = dict.fromkeys(("logprobs", IDS, META, PROMPT, VERSIONS), True)
BROUGHT = {
    "logprobs": frozenset({"logprobs"}),
    "token_ids": frozenset({IDS}),
    "response_token_ids": frozenset({IDS}),
    "prompt_token_ids": frozenset({IDS, PROMPT}),
    "meta_info": frozenset({META}),
    "weight_versions": frozenset({VERSIONS}),
}
# SGLang rejects the other id fields for streams. These make it send the ids in an extra last event.
SGLEXT_OPTIONS = {name: f"return_{name}_in_sglext" for name in ("input_ids", "output_ids")}
SGLEXT = dict.fromkeys(("logprobs", *SGLEXT_OPTIONS.values()), True)
MOVED = "provider_specific_fields"  # where LiteLLM puts the fields of a choice that OpenAI lacks
HINT = (
    "vLLM returns ids from 0.10.2 on. SGLang returns all logprobs of a stream only with "
    "--tool-call-parser. llama.cpp returns none for streams with tools. NeMo Gym's model server "
    "needs return_token_id_information: true. sglang-router drops the request for ids from chats, "
    "so use vllm-router, which also serves SGLang, or /generate. "
    "See docs/reference/model-servers.md"
)


def outputs(reply: Any) -> list[Output]:
    """Return each choice's tokens. This also reads completions, whose choices have a `text`."""
    top = mapping(reply)
    sglext, found = mapping(top.get("sglext")), []
    ids = dict(enumerate(sglext.get("output_ids") or ()))
    for number, choice in enumerate(mappings(top.get("choices"))):
        apart = {"token_ids": ids.get(number), "prompt_token_ids": sglext.get("input_ids")}
        if not number:  # SGLang reports these outside the choices, for the first one only.
            apart["routed_experts"] = sglext.get("routed_experts")
            apart["weight_versions"] = mapping(top.get("metadata")).get("weight_versions")
        places = (choice, choice.get("message"), choice.get(MOVED), top, apart)
        found.append(fields.output(places, [choice.get("message"), choice.get("text")]))
    return found


def fold(events: Sequence[Any]) -> Any:
    """Merge a stream's events into the equivalent non-streamed reply."""
    pieces = [piece for choices in fields.at(events, "choices") for piece in mappings(choices)]
    once = ("prompt_token_ids", "sglext", "metadata", "timings", "usage")
    return {
        **{name: fields.last(events, name) for name in once},
        "choices": list(map(_folded, fields.by_index(pieces))),
    }


def _folded(pieces: list[dict[str, Any]]) -> dict[str, Any]:
    """Merge the streamed pieces of one choice into a complete choice."""
    deltas = fields.at(pieces, "delta")
    parsed = {name: fields.last(deltas, name) for name in gaps.PARSED}
    return fields.merged(pieces) | {
        "message": fields.merged(deltas) | parsed | {"content": fields.text(deltas, "content")},
        "text": fields.text(pieces, "text"),
        "finish_reason": fields.last(pieces, "finish_reason"),
    }


def strip(reply: Any, names: frozenset[str], first: Any) -> None:
    """Remove the token fields `names` from a chat reply or stream event, in place.

    `first` is the stream's first event, which shows whether this server omits fields or nulls them.
    """
    if not isinstance(reply, dict):
        return
    nullable, had_tokens = _always_written(first), _has_tokens(reply)
    choices = mappings(reply.get("choices"))
    if choices and "meta_info" in names:  # with `return_meta_info`, SGLang moves them there
        experts = mapping(choices[0].get("meta_info")).get("routed_experts")
        if experts is not None:
            reply["sglext"] = {"routed_experts": experts, **mapping(reply.get("sglext"))}
    fields.strip(reply, names & {"token_ids", "prompt_token_ids", "meta_info"}, nullable)
    fields.strip(reply.get("sglext"), names)
    if reply.get("sglext") == {}:
        del reply["sglext"]
    for choice in choices:
        fields.strip(choice, names, nullable)
        fields.strip(choice.get(MOVED), names, names if _is_vllms(choice.get(MOVED)) else ())
    if had_tokens and not _has_tokens(reply) and _has_only_tokens(reply):
        reply.clear()


def _always_written(first: Any) -> Container[str]:
    """Return the fields that this server sets to null, rather than omits, if not requested.

    For a stream, the server is recognized by the first event, which has the role but no token.
    """
    choice = next(iter(mappings(mapping(first).get("choices"))), {})
    if "delta" in choice and not choice.get("logprobs"):
        if "logprobs" not in choice:  # llama.cpp, LiteLLM
            return ()
        if "prompt_token_ids" in first:  # vLLM
            return BROUGHT
    if "message" in choice and "timings" in first:  # llama.cpp
        return ()
    return BROUGHT if _is_vllms(choice) else {"logprobs"}


def _is_vllms(choice: Any) -> bool:
    """Return whether the choice comes from vLLM, which adds `stop_reason`."""
    return "stop_reason" in mapping(choice)


def _has_tokens(event: Mapping[str, Any]) -> bool:
    """Return whether a stream event has token ids, logprobs or SGLang's extension field."""
    choices = mappings(event.get("choices"))
    places = event.get("sglext"), *fields.at(choices, "logprobs"), *fields.at(choices, "token_ids")
    return any(places)


def _has_only_tokens(event: Mapping[str, Any]) -> bool:
    """Return whether a stream event is empty apart from its tokens.

    While a parser holds text back, servers send such events only to clients that request tokens.
    """
    choices = mappings(event.get("choices"))
    return bool(choices or not event.get("usage")) and all(
        "delta" in choice
        and not choice.get("finish_reason")
        and all(value is None for value in mapping(choice["delta"]).values())
        for choice in choices
    )


def finish_reasons(reply: Any) -> list[str]:
    choices = mappings(mapping(reply).get("choices"))
    return [fields.finish_reason(choice.get("finish_reason")) for choice in choices]


def fold_messages(events: Sequence[Any]) -> Any:
    """Merge a chat stream's events into one reply, including tool calls and reasoning."""
    reply = fold(events)
    pieces = [piece for choices in fields.at(events, "choices") for piece in mappings(choices)]
    for choice, own in zip(reply["choices"], fields.by_index(pieces), strict=True):
        choice["message"] |= _merge_deltas(fields.at(own, "delta"))
        if not any(piece.keys() & {"delta", "text"} for piece in own):
            del choice["message"], choice["text"]
    return reply


def _merge_deltas(deltas: Sequence[Any]) -> dict[str, Any]:
    """Merge a chat stream's deltas into the tool calls, reasoning and refusal of a message."""
    calls = []
    for pieces in fields.by_index(mappings(fields.joined(deltas, "tool_calls"))):
        functions = fields.at(pieces, "function")
        name, arguments = fields.last(functions, "name"), fields.text(functions, "arguments")
        calls.append({"id": fields.last(pieces, "id"), "name": name, "arguments": arguments})
    texts = ("reasoning_content", "reasoning", "refusal")
    return {"tool_calls": calls, **{name: fields.text(deltas, name) for name in texts}}


def messages(reply: Any) -> list[Message]:
    """Return a readable message for each choice in the reply."""
    return list(map(message_of_choice, mappings(mapping(reply).get("choices"))))


# -- scripted replies ------------------------------------------------------------------------------


def reply(generation: Generation) -> dict[str, Any]:
    """Build the chat completion body for a scripted reply."""
    calls = [tool_call(*call) for call in generation.numbered_calls()]
    message: dict[str, Any] = {"role": "assistant", "content": generation.text or None}
    message |= {"tool_calls": calls} if calls else {}
    return {
        **head(generation, "chat.completion"),
        "choices": [_choice(generation, message=message)],
        "usage": usage(generation),
    }


def includes_usage(request: Mapping[str, Any]) -> bool:
    """Return whether the request asks for a stream event that has only the usage."""
    return bool(mapping(request.get("stream_options")).get("include_usage"))


def events(generation: Generation) -> Iterator[dict[str, Any] | str]:
    """Yield the stream events of a scripted reply."""
    chunk = head(generation, "chat.completion.chunk")
    first = {"index": 0, "delta": {"role": "assistant", "content": ""}, "finish_reason": None}
    yield chunk | {"choices": [first]}
    calls = [{"index": n} | tool_call(*call) for n, call in enumerate(generation.numbered_calls())]
    delta = ({"content": generation.text} if generation.text else {}) | {"tool_calls": calls}
    choices = [_choice(generation, delta=delta)]
    if generation.include_usage:
        yield chunk | {"choices": choices}
        choices = []
    yield chunk | {"choices": choices, "usage": usage(generation)}
    yield DONE


def head(generation: Generation, kind: str) -> dict[str, Any]:
    """Return the top-level fields of a scripted reply whose `object` is `kind`."""
    return {
        "id": f"chatcmpl-{generation.number}",
        "object": kind,
        "created": generation.number,
        "model": generation.model,
        "prompt_token_ids": generation.prompt_ids,
    }


def usage(generation: Generation) -> dict[str, int]:
    """Return the token counts of a scripted reply."""
    return token_counts(len(generation.prompt_ids), len(generation.ids))


def token_counts(prompt: int, generated: int) -> dict[str, int]:
    """Return the fields that every server has in `usage`."""
    return {
        "prompt_tokens": prompt,
        "completion_tokens": generated,
        "total_tokens": prompt + generated,
    }


def _choice(generation: Generation, **message_or_delta: Any) -> dict[str, Any]:
    """Build a scripted reply's only choice, with its tokens and the given message or delta."""
    return {
        "index": 0,
        **message_or_delta,
        "finish_reason": "tool_calls" if generation.tool_calls else "stop",
        "logprobs": {"content": generation.chat_logprobs()},
        "token_ids": generation.ids,
    }


def tool_call(call_id: str, name: str, arguments: str) -> dict[str, Any]:
    """Build one entry of a message's `tool_calls`."""
    return {
        "id": call_id,
        "type": "function",
        "function": {"name": name, "arguments": arguments},
    }


def function(name: str, **definition: Any) -> dict[str, Any]:
    """Build one entry of a request's `tools`, or a `tool_choice` that names it."""
    return {"type": "function", "function": {"name": name, **definition}}


API = ModelApi(
    name="chat completions",
    path="/chat/completions",
    prompt="messages",
    outputs=outputs,
    fold=fold,
    reply_key="choices",
    owns_event=lambda event: "choices" in event,
    fold_messages=fold_messages,
    messages=messages,
    strip=strip,
    reply=reply,
    events=events,
    asks=(ALL_OPTIONS, {"logprobs": True}, {}),
    stream_asks=(ALL_OPTIONS | SGLEXT, SGLEXT, {"logprobs": True}, {}),
    # Most servers reject `top_logprobs` without `logprobs`, and adding that would hide the error.
    clashes={"top_logprobs": frozenset({"logprobs"})},
    brought=BROUGHT | {name: frozenset({ask}) for name, ask in SGLEXT_OPTIONS.items()},
    hint=HINT,
    finish_reasons=finish_reasons,
)
