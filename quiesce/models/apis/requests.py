"""Represents a model request of any API as a list of history items. No I/O."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, groupby
from typing import Any

from attrs import frozen

from quiesce.models.apis import api_of
from quiesce.util.json_values import mapping, mappings

# The request fields that the model sees in addition to the items.
HEAD = ("system", "instructions", "previous_response_id")
_MODEL_ITEM_TYPES = ("function_call", "custom_tool_call", "local_shell_call", "reasoning")


@frozen
class Request:
    """A command-line agent's model request, whose items are its messages and tool calls.

    Attributes:
        items: Its messages.
        prefixes: The digests of the first item, of the first two items, and so on.
    """

    path: str
    body: Mapping[str, Any]
    items: Sequence[Any]
    prefixes: tuple[str, ...]

    @classmethod
    def of(cls, path: str, body: Mapping[str, Any]) -> Request:
        """Build a request from its parsed body. A plain prompt becomes one user message."""
        field = api_of(path, body).prompt
        items = body.get(field)
        if not isinstance(items, list) or not items:
            items = [{"role": "user", "content": items}]
        return cls(path, body, items, prefixes_of(items))

    @property
    def end(self) -> str:
        """The digest of all items, which identifies the request's history."""
        return self.prefixes[-1]

    @property
    def head(self) -> dict[str, Any]:
        """The fields that the model sees besides the items, such as the system prompt."""
        return {name: self.body[name] for name in HEAD if name in self.body}

    @property
    def has_history(self) -> bool:
        """Whether the API takes a list of messages, rather than a single prompt."""
        return api_of(self.path, self.body).prompt in ("messages", "input")

    @property
    def tools(self) -> list[str]:
        """The sorted names of the tools that the request offers."""
        tools = mappings(self.body.get("tools"))
        named = (mapping(tool.get("function")) or tool for tool in tools)
        return sorted(str(tool.get("name") or tool.get("type")) for tool in named)

    @property
    def key(self) -> str:
        """The digest by which a replay matches the request.

        It covers the path, the tool names and the model's replies, but not the tools' output.
        """
        keys = [_model_item_key(mapping(item)) for item in self.items]
        return digest([self.path, self.tools, self.body.get("previous_response_id"), keys])

    @property
    def last_ids(self) -> set[str]:
        """The tool call ids of the last model reply in this request's conversation.

        A reply without tool calls is identified by its text. If the request contains no reply,
        `previous_response_id` is used.
        """
        keys = (_model_item_key(mapping(item)) for item in reversed(self.items))
        last = next(filter(None, keys), None) or self.body.get("previous_response_id")
        return {key for key in (last if isinstance(last, list) else [last]) if isinstance(key, str)}

    def turns_after(self, count: int) -> int:
        """Count the model's replies among the items after the first `count`."""
        ours = (_is_model_item(mapping(item)) for item in self.items[count:])
        return sum(is_ours for is_ours, _ in groupby(ours))

    def continues_from(self, count: int) -> bool:
        """Return whether the first `count` items are followed by a model reply, or by nothing."""
        return all(_is_model_item(mapping(item)) for item in self.items[count : count + 1])

    def with_history(self, head: Mapping[str, Any], items: Sequence[Any]) -> Request:
        """Return a copy with these system fields (`head`) and messages (`items`)."""
        rest = {name: value for name, value in self.body.items() if name not in HEAD}
        field = api_of(self.path, self.body).prompt
        return Request.of(self.path, {**rest, **head, field: list(items)})


def digest(value: Any) -> str:
    """Return a short hash of a JSON value, which ignores the order of keys."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:32]


def prefixes_of(items: Iterable[Any], before: str = "") -> tuple[str, ...]:
    """Return a chained digest for each prefix of the items, continuing from digest `before`."""
    chain = accumulate(items, lambda last, item: digest([last, normalized(item)]), initial=before)
    return tuple(chain)[1:]


def without_cache_marks(item: Any) -> Any:
    """Return the item without `cache_control`.

    Clients move that mark to the newest message, and an API accepts only a few of them.
    """
    if not isinstance(item, dict):
        return item
    plain = {name: value for name, value in item.items() if name != "cache_control"}
    if isinstance(plain.get("content"), list):
        plain["content"] = list(map(without_cache_marks, plain["content"]))
    return plain


def normalized(item: Any) -> Any:
    """Normalize an item: drop cache marks, and unwrap content that is a single text block.

    Clients wrap a text in a list in order to put a cache mark on it.
    """
    plain = without_cache_marks(item)
    match plain:
        case {"content": [{"type": "text", "text": text}]}:
            return {**plain, "content": text}
    return plain


def texts_in(value: Any) -> Iterator[str]:
    """Yield the texts and numbers in a JSON value, sorted by their keys."""
    if isinstance(value, dict):
        value = [value[name] for name in sorted(value) if name not in ("type", "cache_control")]
    if isinstance(value, list | tuple):
        for member in value:
            yield from texts_in(member)
    elif value is not None:
        yield str(value)


def adds_an_instruction(items: Sequence[Any]) -> bool:
    """Return whether the agent sent text besides tool results after the model's last reply.

    The same text as after the previous reply, such as a fixed reminder, does not count.
    """
    groups = [list(group) for _, group in groupby(map(mapping, items), _is_model_item)]
    turns = [_instructions(group) for group in groups[1:] if not _is_model_item(group[0])]
    return bool(turns and turns[-1]) and turns[-1:] != turns[-2:-1]


def _instructions(answers: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the texts other than tool results in `answers`, the items after one model reply.

    The first message or block always counts as a tool result, even if it is a user message.
    """
    parts: list[Mapping[str, Any]] = []
    for item in answers:
        blocks = mappings(item.get("content"))
        parts += blocks if any(map(_is_a_result, blocks)) else [item]
    return list(texts_in([part for part in parts[1:] if not _is_a_result(part)]))


def _is_a_result(part: Mapping[str, Any]) -> bool:
    """Return whether a message or content block is a tool's result."""
    return part.get("role") == "tool" or str(part.get("type")).endswith(("_result", "_output"))


def _is_model_item(item: Mapping[str, Any]) -> bool:
    """Return whether the model wrote this item: a message, a tool call or reasoning."""
    return item.get("role") == "assistant" or item.get("type") in _MODEL_ITEM_TYPES


def _model_item_key(item: Mapping[str, Any]) -> Any:
    """Return a key for an item that the model wrote: its tool call ids, or else its content.

    Return None for other items, such as user messages and tool results.
    """
    if not _is_model_item(item):
        return None
    calls = (*mappings(item.get("tool_calls")), *mappings(item.get("content")))
    ids = [call["id"] for call in calls if "id" in call]
    return ids or item.get("call_id") or normalized(item).get("content") or ""
