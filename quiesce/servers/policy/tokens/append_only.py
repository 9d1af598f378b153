"""Builds a prompt from the previous call's tokens and the new messages.

The request is still rendered in full. That shows whether its history is unchanged, however the
agent spells it, and it gives the tokens of the new messages in their real context.
"""

from __future__ import annotations

import hashlib
import json
import operator
from array import array
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any, NamedTuple

from attrs import frozen

from quiesce.models.apis.chat import tool_call
from quiesce.models.apis.content import (
    ASSISTANT,
    Message,
    joined,
    messages_of,
    value_of,
)
from quiesce.participants.gym.saved.token_progress import PreviousTurn
from quiesce.servers.policy.tokens.interface import Unsupported
from quiesce.util.logs import logger

log = logger("quiesce.gym.policy.tokens")

RenderMessages = Callable[[list[Any]], Awaitable[Sequence[int]]]
_QUESTION = {"role": "user", "content": "x"}
CALL_ID = "a1b2c3d4e"  # Mistral's templates insist on nine characters.
SAMPLE_CALL = tool_call(CALL_ID, "look", '{"at": 1}')


async def find_turn_ends(
    render: RenderMessages, decode: Callable[[Sequence[int]], Awaitable[str]]
) -> frozenset[int]:
    """Return the special tokens that follow messages. Warn if the chat template has none.

    ChatML has one such token. In GLM's template, it is the token that opens the next message.
    `decode` must skip special tokens.
    """

    async def rendered(question: str, answer: str, after: Any, **more: Any) -> list[int]:
        reply = {"role": ASSISTANT, "content": answer, **more}
        return list(await render([_QUESTION | {"content": question}, reply, after]))

    plain = await rendered("a", "a", _QUESTION)
    ends = {
        _follower(plain, await rendered("b", "a", _QUESTION)),
        _follower(plain, await rendered("a", "b", _QUESTION)),
    }
    for role in ("tool", "system"):
        after = {"role": role, "content": "x", "tool_call_id": CALL_ID}
        with suppress(Unsupported):  # The template may not allow that role here.
            ends.add(_follower(await rendered("a", "a", after), await rendered("a", "b", after)))
    calling = plain
    with suppress(Unsupported):
        calling = await rendered("a", "a", _QUESTION, tool_calls=[SAMPLE_CALL])
    ends_calls = _last_message(calling, ends) == _last_message(plain, ends)
    if ends_calls and not await decode([*ends]):
        return frozenset(ends)
    log.warning(
        "Append-only tokens are off, because the chat template does not follow each message with "
        'a special token. Use another template, or token_mode="auto".'
    )
    return frozenset()


def common_length(first: Iterable[int], second: Iterable[int]) -> int:
    """Return the length of the common prefix."""
    return len(list(takewhile(bool, map(operator.eq, first, second))))


def _follower(first: list[int], second: list[int]) -> int:
    """Return the token after the last one in which two prompts differ."""
    return first[-common_length(reversed(first), reversed(second))]


def _last_message(ids: list[int], ends: set[int]) -> list[int]:
    """Return what follows the last turn end but one."""
    positions = [0, 0, *(position for position, token in enumerate(ids) if token in ends)]
    return ids[positions[-2] + 1 :]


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
    turn_ends: frozenset[int],
    context_tokens: int,
    limit: int | None,
) -> tuple[array[int], HistoryMark | None]:
    """Return the prompt for messages that render to `ids`, and their mark for the next call.

    Without `turn_ends`, nothing is appended. A new sequence starts unless the context has room
    for the request's token `limit`, or without one, for half of what `ids` would leave.
    """
    if not turn_ends:
        return ids, None
    history = _RenderedHistory(items if isinstance(items, list) else [items], ids, turn_ends)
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
    turn_ends: frozenset[int]

    def mark(self) -> HistoryMark | None:
        """Return None if the reply would not be a turn of its own."""
        if not self.items or _is_reply(self.items[-1]) or self.turn_ends.isdisjoint(self.ids):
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
        except Unsupported:
            return self.ids
        ends = [at for at, token in enumerate(self.ids[length:], length) if token in self.turn_ends]
        if not 0 < turns <= len(ends):
            return self.ids
        rest = self.ids[ends[turns - 1] :]
        if previous.ids[-1] not in self.turn_ends:  # The reply was cut short.
            return previous.ids + rest
        # The model may have opened a tool's message, although a user's follows.
        return previous.ids + rest[1:] if previous.ids[-1] == rest[0] else self.ids

    def _header_start(self) -> int:
        header = takewhile(lambda token: token not in self.turn_ends, reversed(self.ids))
        return len(self.ids) - len(list(header))

    async def _count_turns(self, reply_items: list[Any], render: RenderMessages) -> int:
        """Count a reply's turn ends. It may have several items, or quote such a token."""
        question, answered, followed = [
            sum(token in self.turn_ends for token in await render([_QUESTION, *rest]))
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
