"""Finds what is new in a model request, compared with the earlier requests and responses."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from difflib import SequenceMatcher
from itertools import takewhile
from typing import Any

from attrs import field, frozen

from quiesce.models.apis import api_of
from quiesce.models.apis.content import (
    ASSISTANT,
    Message,
    ids_text,
    message,
    messages_of,
    text_of,
    value_of,
    without_base64,
)

CONVERSATIONS = 64  # the most that are tracked; an evicted one is shown again from its start
MOST_COMPARED = 1_000_000  # pairs of messages, which takes about a tenth of a second


@frozen
class Prompt:
    """The prompt of a request, as either a list of items or a single text.

    Attributes:
        after: The id of an earlier response, whose conversation the model server prepends.
    """

    items: Sequence[Any] = ()
    text: str = ""
    after: Any = None

    @classmethod
    def of(cls, path: str, body: Mapping[str, Any]) -> Prompt | None:
        """Extract the prompt from a request body, or return None if it has none."""
        names = (api_of(path, body).prompt, "messages", "prompt", "input_ids")
        name = next((name for name in names if body.get(name) is not None), None)
        if name is None:
            return None
        content = body[name]
        if name not in ("messages", "input"):
            are_ids = isinstance(content, list) and all(type(token) is int for token in content)
            return cls(text=ids_text(content) if are_ids else text_of(content))
        system = body.get("system") or body.get("instructions")
        head = [{"role": "system", "content": system}] if system else []
        items = content if isinstance(content, list) else [content]
        return cls([*head, *items], after=body.get("previous_response_id"))


@frozen
class _Turn:
    """A conversation's latest turn. `keys` has a number for each item, equal for equal content."""

    number: int
    prompt: Prompt
    keys: Sequence[int]
    reply: Sequence[Message]
    reply_id: Any


@frozen
class PromptDiff:
    """The new messages of a request, and how the request relates to an earlier turn.

    Attributes:
        continues: The turn whose request this one builds on.
        dropped: How many messages of that request, or lines of its text, are missing from this one.
        answered: Whether this request includes that turn's response.
    """

    messages: list[Message]
    continues: int | None = None
    dropped: int = 0
    answered: bool = False
    keys: Sequence[int] = field(default=(), repr=False)


class PromptDiffer:
    """Tracks the last turn of each conversation in a rollout. Sub-agents add conversations."""

    def __init__(self) -> None:
        self._turns: list[_Turn] = []  # the newest first, so that it wins a tie
        self._keys: dict[str, int] = {}

    def diff(self, prompt: Prompt) -> PromptDiff:
        """Return what the prompt adds to the earlier turn that it most resembles."""
        return self._in_items(prompt) if prompt.items else self._in_text(prompt.text)

    def add(
        self, number: int, prompt: Prompt, diff: PromptDiff, reply: Sequence[Message], reply_id: Any
    ) -> None:
        """Remember a turn's prompt and reply, so that later prompts can be compared with them.

        If the prompt includes an earlier turn's reply, that earlier turn is forgotten.
        """
        others = [
            turn for turn in self._turns if not diff.answered or turn.number != diff.continues
        ]
        if len(others) == CONVERSATIONS:
            others.remove(min(reversed(others), key=lambda turn: len(turn.keys)))
        self._turns = [_Turn(number, prompt, diff.keys, reply, reply_id), *others]

    def _in_items(self, prompt: Prompt) -> PromptDiff:
        """Diff a prompt that is a list of messages against the most similar earlier turn."""
        keys = self._keys_of(prompt.items)
        for turn in self._turns if prompt.after else ():
            if turn.reply_id == prompt.after:
                same = (
                    turn.keys[:1] == keys[:1]
                    and _first_message(prompt.items[0])["role"] == "system"
                )
                return PromptDiff(
                    _flatten_to_messages(prompt.items[same:]), turn.number, 0, True, keys
                )
        # Ignore the last item, so that a repeated observation does not match its earlier turn.
        items, counts = prompt.items, Counter(keys[:-1])
        places = reversed(range(len(items)))
        last = next((at for at in places if _first_message(items[at])["role"] == ASSISTANT), -1)

        def likeness(turn: _Turn) -> tuple[int, bool]:
            """Return how many items the turn shares, and whether its response is included."""
            answered = last >= 0 and _is_echo(_first_message(items[last]), turn.reply)
            return (Counter(turn.keys) & counts).total(), answered

        base = max(self._turns, key=likeness, default=None)
        if base is None or not likeness(base)[0]:
            return PromptDiff(_flatten_to_messages(items), keys=keys)
        carried, answered = _carried_over(base.keys, keys), likeness(base)[1]
        # What the model has to answer is always new, even if an older message is identical.
        old = carried - {*range(last + 1 if answered else len(items) - 1, len(items))}
        new = _flatten_to_messages(item for at, item in enumerate(items) if at not in old)
        unseen = [candidate for candidate in new if not _is_echo(candidate, base.reply)]
        return PromptDiff(unseen, base.number, len(base.keys) - len(carried), answered, keys)

    def _keys_of(self, items: Sequence[Any]) -> list[int]:
        """Return an integer for each prompt item, which is equal for items with equal messages.

        A prefix that is shared with an earlier turn reuses that turn's integers, because converting
        every item again would be slow.
        """
        starts = [turn.keys[: _common(turn.prompt.items, items)] for turn in self._turns]
        reused = max(starts, key=len, default=())
        texts = (json.dumps(messages_of(item)) for item in items[len(reused) :])
        return [*reused, *(self._keys.setdefault(text, len(self._keys)) for text in texts)]

    def _in_text(self, text: str) -> PromptDiff:
        """Diff a text prompt against the earlier turn with the longest common prefix."""

        def shared(turn: _Turn) -> tuple[int, int]:
            """Return how many characters match the turn's prompt, and then its response."""
            old = turn.prompt.text
            if not old or not text.startswith(old):
                lines = old.splitlines(keepends=True)
                return sum(map(len, lines[: _common(lines, text.splitlines(keepends=True))])), 0
            echoes = (
                part["text"] for part in turn.reply if text.startswith(part["text"], len(old))
            )
            return len(old), len(next(echoes, ""))

        base = max(self._turns, key=shared, default=None)
        carried, echoed = (0, 0) if base is None else shared(base)
        rest = without_base64(text[carried + echoed :])
        new = [message("prompt", rest)] if rest else []
        if base is None or not carried:
            return PromptDiff(new)
        return PromptDiff(
            new, base.number, len(base.prompt.text[carried:].splitlines()), bool(echoed)
        )


def _flatten_to_messages(items: Iterable[Any]) -> list[Message]:
    """Convert the items of a model API's prompt to one flat list of chat messages."""
    return [part for item in items for part in messages_of(item)]


def _first_message(item: Any) -> Message:
    """Convert one item of a model API's prompt to chat messages, and return the first."""
    return messages_of(item)[0]


def _common(old: Sequence[Any], new: Sequence[Any]) -> int:
    """Return the length of the common prefix."""
    return sum(takewhile(bool, (item == other for item, other in zip(old, new, strict=False))))


def _carried_over(old: Sequence[int], new: Sequence[int]) -> set[int]:
    """Return the indexes in `new` of the items that were carried over from `old`."""
    start = _common(old, new)
    old, new = old[start:], new[start:]
    matcher = SequenceMatcher(None, old, new, autojunk=len(old) * len(new) > MOST_COMPARED)
    blocks = matcher.get_matching_blocks()
    return {*range(start), *(start + at + n for _, at, size in blocks for n in range(size))}


def _is_echo(candidate: Message, reply: Sequence[Message]) -> bool:
    """Return whether the message is the model's response, sent back by the loop.

    Partial copies count too, because loops may strip the reasoning or send it item by item.
    """
    return candidate["role"] == ASSISTANT and any(
        candidate["text"].strip() in ("", *_parts(generated["text"]))
        and all(call in _calls(generated) for call in _calls(candidate))
        for generated in reply
    )


def _parts(text: str) -> list[str]:
    """Return the stripped text, both with and without its leading `<think>` block."""
    return [part.strip() for part in (text, text.rpartition("</think>")[2])]


def _calls(candidate: Message) -> list[tuple[str, Any]]:
    """Return the name and the parsed arguments of each tool call in the message."""
    return [(call["name"], value_of(call["arguments"] or "{}")) for call in candidate["tool_calls"]]
