"""Writes a streamed reply of vLLM while its tokens are being generated.

The complete reply is parsed from all its tokens, like any other. The events before that have only
the reasoning and the text that are settled, so tool calls follow when the generation has ended.

A request for each token would cost the model server too much. So a group of tokens is parsed at
once, and its text is sent word by word. Only if the agent closes the stream does it matter which
token has completed which word, and a search finds that out.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

from attrs import evolve

from quiesce.models.apis import sse
from quiesce.servers.policy.tokens.interface import (
    Contradicted,
    RouteFailed,
    Send,
    TokenChunk,
    Unsupported,
    WrittenReply,
)
from quiesce.servers.policy.tokens.routes import JsonObject, stream_reply
from quiesce.servers.policy.tokens.vllm_parser import (
    ParsedGeneration,
    ParsedMessage,
    VllmParser,
    message_of,
)
from quiesce.storage.journal.pieces import CUT
from quiesce.util.reply import Reply

# A tag, a word, white space, or a character of a script that has no spaces.
_WORD = re.compile(r" ?<[^\s<>]+>| ?[^\s<\u2e80-\U0010ffff]+|\s+|.")


class _Call(Protocol):
    """What a stream needs from its `VllmCall`."""

    def parser(self, send: Send) -> VllmParser: ...

    async def parse(self, send: Send, generated: TokenChunk) -> ParsedGeneration: ...

    def unfinished(self, message: ParsedMessage, ids: Sequence[int]) -> ParsedGeneration: ...

    def events(self, generation: ParsedGeneration) -> list[Any]: ...

    def keep_alive(self, generation: ParsedGeneration) -> JsonObject: ...

    def written(self, generation: ParsedGeneration, reply: Reply) -> WrittenReply: ...

    async def write_unparsable(
        self, send: Send, generated: TokenChunk, failure: RouteFailed, /
    ) -> WrittenReply: ...


class _Extent(NamedTuple):
    """How much of its message a stream has carried, in characters and in tool calls."""

    reasoning: int = 0
    content: int = 0
    named_calls: int = 0
    complete_calls: int = 0

    def of(self, message: ParsedMessage) -> ParsedMessage:
        reasoning = (message.reasoning or "")[: self.reasoning]
        content = (message.content or "")[: self.content]
        return ParsedMessage(reasoning, content, message.calls[: self.complete_calls])


class VllmStream:
    """The events of one sample. See `LiveReply`."""

    def __init__(self, call: _Call) -> None:
        self.events: list[bytes] = []
        self._call = call
        self._message = ParsedMessage()  # what the events have
        self._extents = [_Extent()]  # before the first event, and after each
        self._position = 0  # of the writer's first event that may have more to send
        self._has_ended = False
        self._chunks: list[JsonObject] = []  # from the streaming parsers
        self._parser_state: Any = None
        self._parsed = [(0, ParsedMessage())]  # after each group: the number of tokens, the message
        self._awaits_end = False  # whether no more text is settled before the end

    # -- while it is generated -----------------------------------------------------------------

    async def extend(self, send: Send, ids: Sequence[int]) -> None:
        settled = None if self._awaits_end else await self._parse_group(send, ids)
        message = settled and _continuing(self._message, settled)
        self._write(self._call.unfinished(message or self._message, ids), is_complete=False)

    def keep_alive(self, ids: Sequence[int]) -> None:
        generation = self._call.unfinished(self._message, ids)
        self._append(self._call.keep_alive(generation), self._extents[-1])

    async def _parse_group(self, send: Send, ids: Sequence[int]) -> ParsedMessage | None:
        """Parse the new tokens, and return the part of the message that no later token changes."""
        parser = self._call.parser(send)
        start, _ = self._parsed[-1]
        try:
            chunks, state = await parser.stream(ids[start:], self._parser_state, is_last=False)
            shows_special_tokens = await parser.shows_special_tokens(
                ids[start:], message_of(chunks)
            )
        except Unsupported:  # The complete reply decides whether that is an error.
            self._awaits_end = True
            return None
        self._chunks += chunks
        self._parser_state = state
        message = message_of(self._chunks)
        stops = parser.sampling.get("stop") or ()
        if shows_special_tokens or any(stop in message.text for stop in stops):
            self._awaits_end = True
            return None
        self._parsed.append((len(ids), message))
        self._awaits_end = bool(message.calls)
        if content := _settled(message.content or "", stops):
            return ParsedMessage(message.reasoning, content)
        return ParsedMessage(_settled(message.reasoning or "", stops))

    # -- its end -------------------------------------------------------------------------------

    async def write_reply(self, send: Send, generated: TokenChunk) -> WrittenReply:
        generation = await self._call.parse(send, generated)
        if (message := _continuing(self._message, generation.message)) is None:
            raise Contradicted
        generation = evolve(generation, message=message)
        *_, last = self._call.events(generation)
        if not self._has_ended:
            self._write(generation, is_complete=True)
            self._has_ended = True
        body = b"".join([*self.events, sse.event_of(self._numbered(last))])
        return self._call.written(generation, evolve(stream_reply([]), body=body))

    async def write_unparsable(
        self, send: Send, generated: TokenChunk, failure: RouteFailed, /
    ) -> WrittenReply:
        written = await self._call.write_unparsable(send, generated, failure)
        body = b"".join([*self.events, written.reply.body])
        return evolve(written, reply=evolve(written.reply, body=body))

    async def cut(self, send: Send, ids: Sequence[int], count: int) -> WrittenReply:
        extent = self._extents[count]
        taken = extent.of(self._message)
        head = stream_reply([])
        reply = Reply(head.status, (*head.headers, CUT), b"".join(self.events[:count]))
        if not sse.has_content(reply.body):
            return WrittenReply(reply, 0, "", 0)
        too_few = 0
        enough = len(ids)
        for length, message in self._parsed:
            if _covers(message, taken, extent.named_calls):
                enough = length
                break
            too_few = length
        parser = self._call.parser(send)
        while (middle := (too_few + enough) // 2) > too_few:
            message = ParsedMessage()
            with suppress(RouteFailed):  # A parser may reject a tool call that is cut.
                message, _, _ = await parser.parse(TokenChunk(ids[:middle], finish_reason="length"))
            if _covers(message, taken, extent.named_calls):
                enough = middle
            else:
                too_few = middle
        written = self._call.written(self._call.unfinished(taken, ids[:enough]), reply)
        return evolve(written, finish_reason="")

    # -- events --------------------------------------------------------------------------------

    def _write(self, generation: ParsedGeneration, *, is_complete: bool) -> None:
        """Append what the events of this generation add, except for the one that ends it."""
        events = self._call.events(generation)[:-1]
        if not is_complete:
            # What follows the last text would close it. Without any text, one event opens a reply.
            with_text = [position for position, event in enumerate(events) if _text_in(event)]
            events = events[: max(with_text, default=0) + 1]
        for position, event in enumerate(events):
            extent = self._extents[-1]
            if (found := _text_in(event)) is not None:
                part, fields, name = found
                for word in _WORD.findall(fields[name], getattr(extent, part)):
                    fields[name] = word
                    extent = extent._replace(**{part: getattr(extent, part) + len(word)})
                    self._append(event, extent)
            elif position >= self._position:
                self._append(event, _with_calls(extent, event))
        self._position = len(events)
        self._message = generation.message

    def _append(self, event: JsonObject, extent: _Extent) -> None:
        self.events.append(sse.event_of(self._numbered(event)))
        self._extents.append(extent)

    def _numbered(self, event: Any) -> Any:
        if isinstance(event, dict) and "sequence_number" in event:
            return event | {"sequence_number": len(self.events)}
        return event


def _text_in(event: JsonObject) -> tuple[str, JsonObject, str] | None:
    """Return the part of a message that an event extends, and the object and key with the text."""
    match event:
        case {"choices": [{"delta": {"reasoning": _} as delta}]}:
            return "reasoning", delta, "reasoning"
        case {"choices": [{"delta": {"content": text} as delta}]} if text:
            return "content", delta, "content"
        case {"delta": {"type": "thinking_delta"} as delta}:
            return "reasoning", delta, "thinking"
        case {"delta": {"type": "text_delta"} as delta}:
            return "content", delta, "text"
        case {"type": "response.reasoning_text.delta"}:
            return "reasoning", event, "delta"
        case {"type": "response.output_text.delta"}:
            return "content", event, "delta"
    return None


def _with_calls(extent: _Extent, event: JsonObject) -> _Extent:
    """Return the extent after an event that may have a tool call's name or its arguments."""
    named = extent.named_calls
    match event:
        case {"choices": [{"delta": {"tool_calls": _}}]}:
            return extent._replace(named_calls=named + 1, complete_calls=named + 1)
        case {"content_block": {"type": "tool_use"}} | {
            "type": "response.output_item.added",
            "item": {"call_id": _},
        }:
            return extent._replace(named_calls=named + 1)
        case {"delta": {"type": "input_json_delta"} | str()}:
            return extent._replace(complete_calls=named)
    return extent


def _settled(text: str, stops: Sequence[str]) -> str:
    """Return a growing text without an end that a stop string or a parser may yet remove."""
    begun = (size for stop in stops for size in range(len(stop)) if text.endswith(stop[:size]))
    return text[: len(text) - max(begun, default=0)].rstrip()


def _continuing(sent: ParsedMessage, message: ParsedMessage) -> ParsedMessage | None:
    """Return the message so that it begins with what was sent, or None if their texts differ.

    The white space around a text depends on how its tokens were grouped, so that may differ.
    """
    reasoning = _joined(sent.reasoning or "", message.reasoning or "")
    content = _joined(sent.content or "", message.content or "")
    if sent.content:  # That has closed the reasoning.
        is_same = (sent.reasoning or "").strip() == (message.reasoning or "").strip()
        reasoning = (sent.reasoning or "") if is_same else None
    if reasoning is None or content is None:
        return None
    return ParsedMessage(reasoning, content, sent.calls or message.calls)


def _joined(sent: str, text: str) -> str | None:
    if text.startswith(sent):
        return text
    if text.lstrip().startswith(sent.lstrip()):
        return sent + text.lstrip().removeprefix(sent.lstrip())
    return None


def _covers(message: ParsedMessage, taken: ParsedMessage, named_calls: int) -> bool:
    """Return whether the message of some tokens reaches as far as what the agent has taken."""

    def is_as_long(text: str | None, other: str | None) -> bool:
        return len((text or "").lstrip()) >= len((other or "").lstrip())

    if not named_calls:
        if taken.content:
            return bool(message.content) and is_as_long(message.content, taken.content)
        return bool(message.content) or is_as_long(message.reasoning, taken.reasoning)
    # Text that the model wrote after a call is sent before it.
    has_text = is_as_long(message.content, (taken.content or "").rstrip())
    if not has_text or len(message.calls) < named_calls:
        return False
    if len(message.calls) > named_calls or len(taken.calls) < named_calls:
        return True
    call, wanted = message.calls[-1], taken.calls[-1]
    is_equal = call.input is not None and call.input == wanted.input
    return is_equal or call.arguments == wanted.arguments
