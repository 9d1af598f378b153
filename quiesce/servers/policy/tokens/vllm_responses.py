"""Writes replies of the Responses API as vLLM does. This module is a `ReplyWriter`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from quiesce.models.apis import chat, responses
from quiesce.servers.policy.tokens.interface import Unsupported
from quiesce.servers.policy.tokens.routes import (
    JsonObject,
    reject_options,
    without_nulls,
)
from quiesce.servers.policy.tokens.vllm_parser import (
    ParsedCall,
    ParsedGeneration,
)
from quiesce.util.json_values import mapping, mappings

UNSUPPORTED = ("background", "previous_input_messages", responses.MESSAGES)
SERVER_TOOLS = ("mcp", "code_interpreter", "web_search_preview")
# vLLM presents a custom tool to the model as a function with these parameters.
_CUSTOM = {"type": "object", "properties": {"input": {"type": "string"}}, "required": ["input"]}
# A response repeats these fields of its request and its sampling parameters, with these defaults.
_OF_REQUEST = {
    "instructions": None, "metadata": None, "parallel_tool_calls": True, "background": False,
    "max_tool_calls": None, "previous_response_id": None, "prompt": None, "service_tier": "auto",
    "truncation": "disabled", "user": None,
}  # fmt: skip
_OF_SAMPLING = {"temperature": 1.0, "top_p": 1.0, "presence_penalty": 0.0, "frequency_penalty": 0.0}
# The fields that vLLM sets to null if they have no value, by the kind of object.
_OPTIONAL = {
    "response": "incomplete_details top_logprobs usage kv_transfer_params ec_transfer_params "
    "input_messages output_messages",
    "function": "parameters strict allowed_callers async defer_loading description output_schema",
    "custom": "allowed_callers async defer_loading description format",
    "reasoning": "context effort experimental generate_summary mode summary",
    "text": "format verbosity",
    "call": "async caller namespace",
}


def chat_options(request: JsonObject) -> JsonObject:
    reject_options(request, UNSUPPORTED)
    if responses.LOGPROBS in (request.get("include") or ()):
        raise Unsupported(f"it includes {responses.LOGPROBS}")
    if any(tool.get("type") in SERVER_TOOLS for tool in mappings(request.get("tools"))):
        raise Unsupported("it has tools that the model server runs")
    shared = ("chat_template_kwargs", "parallel_tool_calls", "skip_special_tokens")
    options = without_nulls({name: request.get(name) for name in shared})
    options["reasoning_effort"] = mapping(request.get("reasoning")).get("effort")
    if tools := _tools(request):
        choice = request.get("tool_choice", "auto")
        if mapping(choice) and choice.get("name") not in tools:
            raise Unsupported("its tool_choice does not give the full name of one tool")
        options["tool_choice"] = chat.function(choice["name"]) if mapping(choice) else choice
        options["tools"] = [
            chat.function(name, parameters=tool.get("parameters"), strict=tool.get("strict"))
            for name, tool in tools.items()
        ]
    return options


def _tools(request: JsonObject) -> dict[str, JsonObject]:
    """Return the tools by the names that the model sees."""
    tools = {}
    for tool in mappings(request.get("tools")):
        if tool["type"] == "function":
            tools[tool["name"]] = tool
        elif tool["type"] == "custom":
            tools[tool["name"]] = tool | {"parameters": _CUSTOM}
        elif tool["type"] == "namespace":
            for member in tool["tools"]:
                if member["type"] == "function":
                    tools[f"{tool['name']}__{member['name']}"] = member | {
                        "namespace": tool["name"]
                    }
    return tools


def body(request: JsonObject, generation: ParsedGeneration) -> JsonObject:
    is_cut = generation.finish_reason == "length"
    return _head(request, generation) | {
        "status": "incomplete" if is_cut else "completed",
        "incomplete_details": {"reason": "max_output_tokens"} if is_cut else None,
        "output": list(_items(request, generation)),
        "usage": _usage(generation),
    }


def events(request: JsonObject, generation: ParsedGeneration) -> Iterator[Any]:
    head, response = _head(request, generation), body(request, generation)
    stream: list[JsonObject] = [
        {"type": f"response.{kind}", "response": head} for kind in ("created", "in_progress")
    ]
    for index, item in enumerate(response["output"]):
        stream += (event | {"output_index": index} for event in _item_events(item))
    status = "completed" if generation.hides_cuts else response["status"]
    stream.append({"type": f"response.{status}", "response": response})
    return (event | {"sequence_number": number} for number, event in enumerate(stream))


def keep_alive(request: JsonObject, generation: ParsedGeneration) -> JsonObject:
    head = _head(request, generation)
    return {"type": "response.in_progress", "response": head, "sequence_number": 0}


def _with_nulls(kind: str, fields: JsonObject) -> JsonObject:
    return dict.fromkeys(_OPTIONAL.get(kind, "").split()) | fields


def _repeated_tool(tool: JsonObject) -> JsonObject:
    members = (
        {"tools": list(map(_repeated_tool, tool["tools"]))} if tool["type"] == "namespace" else {}
    )
    return _with_nulls(tool["type"], tool | members)


def _head(request: JsonObject, generation: ParsedGeneration) -> JsonObject:
    given, tools = without_nulls(request), mappings(request.get("tools"))
    head = {
        "id": generation.id,
        "created_at": generation.created,
        "model": generation.model,
        "object": "response",
        "status": "in_progress",
        "output": [],
        "tools": list(map(_repeated_tool, tools)),
        "tool_choice": given.get("tool_choice", "auto") if tools else "none",
        "max_output_tokens": generation.sampling["max_tokens"],
        **{name: given.get(name, default) for name, default in _OF_REQUEST.items()},
        **{name: generation.sampling.get(name, default) for name, default in _OF_SAMPLING.items()},
    }
    for name in ("reasoning", "text"):
        head[name] = _with_nulls(name, given[name]) if name in given else None
    return _with_nulls("response", head)


def _items(request: JsonObject, generation: ParsedGeneration) -> Iterator[JsonObject]:
    message, tools = generation.message, _tools(request)
    if message.reasoning:
        yield {
            "id": generation.item_id("rs_"), "type": "reasoning", "summary": [],
            "encrypted_content": None,
            "content": [{"type": "reasoning_text", "text": message.reasoning}],
            "status": "completed" if request.get("stream") else None,
        }  # fmt: skip
    if message.content:
        part: JsonObject = {"type": "output_text", "annotations": [], "logprobs": None}
        yield {
            "id": generation.item_id("msg_"), "type": "message", "role": "assistant",
            "phase": None, "content": [part | {"text": message.content}], "status": "completed",
        }  # fmt: skip
    for index, call in enumerate(message.calls):
        yield _with_nulls("call", _call_item(generation, index, tools.get(call.name, {})))


def _call_item(generation: ParsedGeneration, index: int, tool: JsonObject) -> JsonObject:
    call = generation.message.calls[index]
    item = {"call_id": call.id, "name": tool.get("name", call.name)}
    if tool.get("type") == "custom":
        return item | {
            "id": generation.item_id("ctc_", index),
            "type": "custom_tool_call",
            "input": _custom_input(call),
        }
    return item | {
        "id": generation.item_id("fc_", index), "type": "function_call", "status": "completed",
        "namespace": tool.get("namespace"), "arguments": call.arguments,
    }  # fmt: skip


def _custom_input(call: ParsedCall) -> str:
    text = mapping(call.input).get("input")
    return text if isinstance(text, str) else call.arguments


def _item_events(item: JsonObject) -> Iterator[JsonObject]:
    empty: dict[str, JsonObject] = {
        "reasoning": {"content": None, "status": "in_progress"},
        "message": {"content": [], "status": "in_progress"},
        "function_call": {"arguments": "", "status": "in_progress"},
        "custom_tool_call": {"input": ""},
    }
    yield {"type": "response.output_item.added", "item": item | empty[item["type"]]}
    yield from responses.content_events(item, {"item_id": item["id"]})
    yield {"type": "response.output_item.done", "item": item}


def _usage(generation: ParsedGeneration) -> JsonObject:
    prompt, output = len(generation.prompt_ids), len(generation.ids)
    return {
        "input_tokens": prompt,
        "input_tokens_details": {
            "cached_tokens": generation.cached_tokens or 0, "cache_write_tokens": 0,
            "input_tokens_per_turn": [], "cached_tokens_per_turn": [],
        },
        "output_tokens": output,
        "output_tokens_details": {
            "reasoning_tokens": generation.reasoning_tokens or 0, "tool_output_tokens": 0,
            "output_tokens_per_turn": [], "tool_output_tokens_per_turn": [],
        },
        "total_tokens": prompt + output,
    }  # fmt: skip
