"""Converts the messages of all model APIs to one form. Unrecognized content is shown as JSON."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from typing import Any, TypedDict

from quiesce.util.json_values import json_of, mapping, mappings

ASSISTANT = "assistant"
_BASE64 = "[A-Za-z0-9+/]"
_DATA_URL = re.compile(rf"data:([\w.+-]{{1,40}}/[\w.+-]{{1,80}});base64,({_BASE64}{{64,}}=*)")
_LONG_RUN = re.compile(rf"(?<!{_BASE64}){_BASE64}{{1000,}}=*")
_MEDIA = ("image", "audio", "video", "file", "document")
_RESULTS = ("tool_result", "_call_output")  # type suffixes in the Messages and Responses APIs


class RecordedToolCall(TypedDict):
    """A tool call. `arguments` is the text that the model wrote, usually JSON."""

    id: str | None
    name: str
    arguments: str


class Repeat(TypedDict):
    """Marks `text[start:end]` of a message as a copy from the result of call number `call`."""

    call: int
    start: int
    end: int


class Message(TypedDict):
    """A message in a form that is the same for all APIs.

    Attributes:
        role: The API's role, except "tool" for every tool result and "prompt" for a text prompt.
        answers: For a tool result, the id of its tool call.
    """

    role: str
    text: str
    reasoning: str
    tool_calls: list[RecordedToolCall]
    answers: str | None
    repeats: Repeat | None


def message(
    role: str,
    text: str = "",
    reasoning: str = "",
    tool_calls: Iterable[RecordedToolCall] = (),
    answers: Any = None,
) -> Message:
    """Build a `Message`. `answers` is the id of the tool call that it is the result of."""
    return Message(
        role=role, text=text, reasoning=reasoning, tool_calls=list(tool_calls),
        answers=_str_or_none(answers), repeats=None,
    )  # fmt: skip


def messages_of(item: Any) -> list[Message]:
    """Convert one item of a request or a response to messages.

    There can be several, because Anthropic's API puts tool results inside a user message.
    """
    if not isinstance(item, dict):
        return [message("user", text_of(item))]
    if "role" not in item:
        return [_of_part(item, "user")]
    role, content = text_of(item["role"]), item.get("content")
    parts = [_of_part(part, role) for part in (content if isinstance(content, list) else [content])]
    results = [part for part in parts if part["role"] == "tool" != role]
    words = [part for part in parts if not part["role"] == "tool" != role]
    if results and not words:
        return results
    calls = mappings(item.get("tool_calls")) or mappings([item.get("function_call")])
    reasoning = text_of(item.get("reasoning_content") or item.get("reasoning"))
    beside = message(role, text_of(item.get("refusal")), reasoning, map(_tool_call, calls))
    return [*results, joined(role, [*words, beside], item.get("tool_call_id"))]


def joined(role: str, parts: list[Message], answers: Any = None) -> Message:
    """Merge the parts' text, reasoning and tool calls into one message.

    For a tool's result, `answers` is the id of the tool call.
    """
    text = "\n".join(part["text"] for part in parts if part["text"])
    reasoning = "\n".join(part["reasoning"] for part in parts if part["reasoning"])
    calls = (call for part in parts for call in part["tool_calls"])
    return message(role, text, reasoning, calls, answers)


def _of_part(part: Any, role: str) -> Message:
    """Convert a content block, or an item without a role, to a message."""
    found = mapping(part)
    kind = str(found.get("type"))
    if kind.endswith(_RESULTS):
        text = text_of(found.get("content", found.get("output")))
        return message("tool", text, answers=found.get("tool_use_id") or found.get("call_id"))
    if kind.endswith(("tool_use", "_call")):
        return message("assistant", tool_calls=[_tool_call(found)])
    if kind in ("thinking", "redacted_thinking", "reasoning"):
        thought = found.get("thinking") or found.get("content") or found.get("summary")
        hidden = found.get("data") or found.get("encrypted_content")
        return message("assistant", reasoning=text_of(thought) or ("[encrypted]" if hidden else ""))
    return message(role, text_of(part))


def _tool_call(call: Mapping[str, Any]) -> RecordedToolCall:
    """Convert a tool call in any model API's format to a `RecordedToolCall`."""
    named = mapping(call.get("function") or call.get("custom")) or call
    arguments = next((named[key] for key in ("arguments", "input", "action") if key in named), None)
    return RecordedToolCall(
        id=_str_or_none(call.get("call_id") or call.get("id")),
        name=text_of(named.get("name") or call.get("type")),
        arguments=without_base64(
            arguments if isinstance(arguments, str) else _json_or_empty(arguments)
        ),
    )


def _str_or_none(value: Any) -> str | None:
    return None if value is None else str(value)


def text_of(content: Any) -> str:
    """Return the text of a string, a content block, or a list of them."""
    if isinstance(content, str):
        return without_base64(content)
    if isinstance(content, list):
        return "\n".join(filter(None, map(text_of, content)))
    part = mapping(content)
    for key in ("text", "refusal", "content"):
        if isinstance(part.get(key), str):
            return text_of(part[key])
    medium = next((name for name in _MEDIA if name in str(part.get("type"))), None)
    return without_base64(_json_or_empty(content)) if medium is None else _medium(medium, part)


def _medium(name: str, part: Mapping[str, Any]) -> str:
    """Return a placeholder for a media block, with its kind and any file name, type or URL."""
    places = (part, *map(mapping, part.values()))
    keys = ("filename", "media_type", "format", "file_id", "url", "image_url")
    facts = (place.get(key) for key in keys for place in places)
    fact = next((fact for fact in facts if isinstance(fact, str)), "")
    fact = fact[len("data:") :].partition(";")[0] if fact.startswith("data:") else fact
    return f"[{name}: {fact[:200]}]" if fact else f"[{name}]"


def _json_or_empty(value: Any) -> str:
    return "" if value is None else json.dumps(value, ensure_ascii=False)


def without_base64(text: str) -> str:
    """Replace data URLs and long runs of base64 with short placeholders."""
    text = _DATA_URL.sub(lambda url: f"[{url[1]}, {len(url[2]):,} characters of base64]", text)
    return _LONG_RUN.sub(_named, text)


def _named(run: re.Match[str]) -> str:
    """Return a placeholder for a long match of base64 characters.

    A match with few distinct characters is returned unchanged, because it is probably a number, a
    DNA sequence or repetitive model output.
    """
    return f"[{len(run[0]):,} characters of base64]" if len(set(run[0])) > 48 else run[0]


def value_of(text: str) -> Any:
    """Parse the text as JSON if possible, or return it, so that comparisons ignore JSON spacing."""
    value = json_of(text.encode(errors="surrogatepass"))
    return text if value is None else value


def message_of_choice(choice: Mapping[str, Any]) -> Message:
    """Convert one choice of a model response to an assistant message."""
    if not choice.keys() & {"message", "text"}:
        return message(ASSISTANT, ids_text(choice.get("token_ids") or choice.get("output_ids")))
    merged = joined(ASSISTANT, messages_of({**mapping(choice.get("message")), "role": ASSISTANT}))
    merged["text"] = merged["text"] or text_of(choice.get("text"))
    return merged


def ids_text(ids: Any) -> str:
    """Return token ids as space-separated numbers, since no tokenizer is available here."""
    return "".join(f"{number} " for number in ids) if isinstance(ids, list) else ""
