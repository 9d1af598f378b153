"""Builds a prompt from the previous call's tokens and the new messages (G11).

The request is still rendered in full. That shows whether its history is unchanged, however the
agent spells it, and it gives the tokens of the new messages in their real context.
"""

from __future__ import annotations

import hashlib
import json
from array import array
from collections.abc import Awaitable, Callable, Sequence
from itertools import takewhile
from typing import Any, NamedTuple

from attrs import frozen

from quiesce.fsm.ports.logs import logger
from quiesce.participants.gym.servers.policy.tokens.interface import PreviousTurn, Unsupported
from quiesce.participants.rollouts.model_apis.content import (
    ASSISTANT,
    Message,
    joined,
    messages_of,
    value_of,
)

log = logger("quiesce.gym.policy.tokens")

RenderMessages = Callable[[list[Any]], Awaitable[Sequence[int]]]
_QUESTION = {"role": "user", "content": "x"}


async def find_end_of_turn(
    render: RenderMessages, decode: Callable[[Sequence[int]], Awaitable[str]]
) -> int | None:
    """Return the special token that follows each message. Warn if the chat template has none.

    `decode` must skip special tokens.
    """

    async def rendered(question: str, answer: str) -> Sequence[int]:
        return await render(
            [_QUESTION | {"content": question}, {"role": ASSISTANT, "content": answer}, _QUESTION]
        )

    base, followers = await rendered("a", "a"), set[int]()
    for other in (await rendered("b", "a"), await rendered("a", "b")):
        pairs = zip(reversed(base), reversed(other), strict=False)
        common_suffix = list(takewhile(lambda pair: pair[0] == pair[1], pairs))
        followers.add(base[-len(common_suffix)])
    if len(followers) == 1 and not await decode([*followers]):
        return followers.pop()
    log.warning(
        "Append-only tokens are off, because the chat template does not end user and assistant "
        'messages with the same special token. Use another template, or token_mode="auto".'
    )
    return None


class HistoryMark(NamedTuple):
    """Identifies a call's history.

    Attributes:
        items: The number of its messages or input items.
        length: The number of its rendered tokens, without the header of the reply.
        full_length: The same with that header.
        digest: Of all those tokens.
    """

    items: int
    length: int
    full_length: int
    digest: str

    def memo(self, reply: Message) -> str:
        """Return what the next call needs to recognize this history and its reply."""
        return json.dumps([*self, *_digests(reply)])


async def next_prompt(
    items: Any,
    ids: array[int],
    previous: PreviousTurn | None,
    render: RenderMessages,
    *,
    end_of_turn: int | None,
    context_tokens: int,
    limit: int | None,
) -> tuple[array[int], HistoryMark | None]:
    """Return the prompt for messages that render to `ids`, and their mark for the next call.

    Without `end_of_turn`, nothing is appended. A new sequence starts unless the context has room
    for the request's token `limit`, or without one, for half of what `ids` would leave (G11).
    """
    if end_of_turn is None:
        return ids, None
    history = _RenderedHistory(items if isinstance(items, list) else [items], ids, end_of_turn)
    mark = history.mark()
    appended = await history.appended_to(previous, render) if mark and previous else ids
    room = context_tokens - len(appended)
    # SGLang rejects a limit that fills the context exactly.
    fits = room > limit if limit else 2 * room >= max(1, context_tokens - len(ids))
    return appended if fits else ids, mark


@frozen
class _RenderedHistory:
    """A request's messages or input items, and the prompt that the chat template made of them."""

    items: list[Any]
    ids: array[int]
    end_of_turn: int

    def mark(self) -> HistoryMark | None:
        """Return None if the reply would not be a turn of its own."""
        if not self.items or _is_reply(self.items[-1]) or self.end_of_turn not in self.ids:
            return None
        return HistoryMark(
            len(self.items), self._header_start(), len(self.ids), _digest(self.ids.tobytes())
        )

    async def appended_to(self, previous: PreviousTurn, render: RenderMessages) -> array[int]:
        """Return the previous tokens and the new ones, or `ids` if the history was rewritten."""
        items, length, full_length, digest, content, reasoning = json.loads(previous.memo)
        reply_items = list(takewhile(_is_reply, self.items[items:]))
        reply = joined(ASSISTANT, [part for item in reply_items for part in messages_of(item)])
        new_content, new_reasoning = _digests(reply)
        if new_content != content or (reply["reasoning"] and new_reasoning != reasoning):
            return self.ids
        # Some templates open the reasoning in the last header only.
        earlier = self.ids[:full_length], self.ids[:length] + self.ids[self._header_start() :]
        if all(_digest(prompt.tobytes()) != digest for prompt in earlier):
            return self.ids
        try:
            turns = await self._count_turns(reply_items, render)
            for _ in range(turns):
                length = self.ids.index(self.end_of_turn, length) + 1
        except (Unsupported, ValueError):
            return self.ids
        is_closed = previous.ids[-1] == self.end_of_turn  # A reply that was cut short is not.
        return previous.ids + self.ids[length - (not is_closed) :] if turns > 0 else self.ids

    def _header_start(self) -> int:
        return len(self.ids) - self.ids[::-1].index(self.end_of_turn)

    async def _count_turns(self, reply_items: list[Any], render: RenderMessages) -> int:
        """Count a reply's end-of-turn tokens. It may have several items, or quote that token."""
        question, answered, followed = [
            (await render([_QUESTION, *rest])).count(self.end_of_turn)
            for rest in ([], reply_items, [*reply_items, _QUESTION])
        ]
        # Otherwise the count depends on what follows, as when dropped reasoning quotes the token.
        return answered - question if followed == answered + 1 else 0


def _is_reply(item: Any) -> bool:
    return all(part["role"] == ASSISTANT for part in messages_of(item))


def _digests(reply: Message) -> tuple[str, str]:
    """Hash a reply's content and its reasoning. Agents strip text, and encode arguments again."""
    calls = [(call["name"], value_of(call["arguments"])) for call in reply["tool_calls"]]
    content = json.dumps([reply["text"].strip(), calls], sort_keys=True)
    return _digest(content.encode()), _digest(json.dumps(reply["reasoning"].strip()).encode())


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:32]
