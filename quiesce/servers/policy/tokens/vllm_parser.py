"""Turns generated tokens into a message, with vLLM's own tokenizer and parsers."""

from __future__ import annotations

import hashlib
import uuid
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

import msgspec
from attrs import frozen

from quiesce.models.apis import chat
from quiesce.servers.policy.tokens.interface import RouteFailed, Send, TokenChunk
from quiesce.servers.policy.tokens.routes import CHAT, JsonObject, post, tokenize
from quiesce.servers.policy.tokens.stop_strings import first_stop
from quiesce.util.json_values import json_of, mapping

DERENDER = f"{CHAT}/derender"
CALL_ID_PREFIX = "chatcmpl-tool-"
AS_GIVEN = "length"  # With this finish reason, no release of derender removes a stop token.
CONTEXT_TOKENS = 8  # The end of the prompt decides whether the text begins with a space.


def random_id(prefix: str) -> str:
    return prefix + uuid.uuid4().hex[:16]


class ParsedCall(msgspec.Struct):
    """A tool call. Its `arguments` are text, which need not be valid JSON."""

    id: str
    name: str
    arguments: str

    @property
    def input(self) -> Any:
        """The parsed arguments, or None if they are invalid."""
        return json_of(self.arguments.encode())


@frozen
class ParsedMessage:
    """What the parsers made of a generation."""

    reasoning: str | None = None
    content: str | None = None
    calls: Sequence[ParsedCall] = ()

    @property
    def text(self) -> str:
        """Its reasoning, content and arguments together."""
        arguments = (call.arguments for call in self.calls)
        return "".join([self.reasoning or "", self.content or "", *arguments])


@frozen(kw_only=True)
class ParsedGeneration:
    """All that a reply says, in any API. A count is None if this server does not report it.

    Attributes:
        stop_reason: The stop string or the stop token, unless that is the end of text.
        logprobs: As in a chat completion, if the agent requested them.
        hides_cuts: See `VllmApi`.
        salt: Random text from which the ids of its items derive.
    """

    id: str
    salt: str
    created: int
    model: str
    sampling: Mapping[str, Any]
    message: ParsedMessage
    prompt_ids: Sequence[int]
    ids: Sequence[int]
    finish_reason: str
    stop_reason: str | int | None
    cached_tokens: int | None
    reasoning_tokens: int | None
    logprobs: Any
    routed_experts: Any
    hides_cuts: bool

    def item_id(self, prefix: str, index: int = 0) -> str:
        """Return an id that stays the same while a stream is written."""
        return prefix + hashlib.sha256(f"{self.salt}{prefix}{index}".encode()).hexdigest()[:16]


def message_of(chunks: Sequence[JsonObject]) -> ParsedMessage:
    """Return the message in these chunks of a streamed chat completion."""
    message = chat.fold_messages(chunks)["choices"][0]["message"]
    calls = [ParsedCall(**call) for call in message["tool_calls"] if call["name"]]
    return ParsedMessage(message["reasoning"], message["content"], calls)


async def decode(
    send: Send, ids: Sequence[int], *, skip_special_tokens: bool, after: Sequence[int] = ()
) -> str:
    """Return the text of tokens that were generated `after` a prompt."""
    if not ids:
        return ""
    context = list(after[-CONTEXT_TOKENS:]) or None
    choice = {"index": 0, "token_ids": ids, "finish_reason": AS_GIVEN}
    generation = {"choices": [choice], "prompt_token_ids": context}
    request = {"prompt": "x", "skip_special_tokens": skip_special_tokens}
    body = {"generate_responses": [generation], "completion_request": request}
    return str(
        (await post(send, "/v1/completions/derender", body, JsonObject))["choices"][0]["text"]
    )


@frozen
class VllmParser:
    """Parses the tokens of one call.

    vLLM's ordinary routes remove stop tokens, stop strings and special tokens before they parse.
    This class removes them too, because no release of derender does so for a stream.

    Attributes:
        request: The agent's request in the form of a chat completion, without its history.
        has_parsers: Whether the server has a parser for tools or for reasoning.
        end_think_id: The token `</think>`, if the model has it.
        markers: The tokens that the streaming parsers get one at a time.
    """

    send: Send
    request: JsonObject
    sampling: Mapping[str, Any]
    prompt_ids: Sequence[int]
    prompt_json: msgspec.Raw
    has_parsers: bool
    end_think_id: int | None = None
    markers: frozenset[int] = frozenset()

    async def parse(self, generated: TokenChunk) -> tuple[ParsedMessage, int, str | int | None]:
        """Return the message, how many of the tokens belong to it, and its stop reason."""
        ids, length, reason = (
            generated.ids,
            len(generated.ids),
            generated.details.get("stop_reason"),
        )
        shows_stop = self.sampling.get("include_stop_str_in_output")
        ends_in_stop_token = generated.finish_reason == "stop" and not isinstance(reason, str)
        if ends_in_stop_token and not shows_stop:
            ids = ids[:-1]
        if stop := await first_stop(ids, self.sampling.get("stop") or (), self._text):
            length, reason = stop.length, stop.string
            ids = await tokenize(self.send, stop.text_before + (reason if shows_stop else ""))
        is_cut = stop is not None or not ends_in_stop_token
        message = await self._message(ids, is_cut=is_cut)
        if await self.shows_special_tokens(ids, message):
            ids = await tokenize(self.send, await self._text(ids))
            message = await self._message(ids, is_cut=is_cut)
        return message, length, reason

    async def shows_special_tokens(self, ids: Sequence[int], message: ParsedMessage) -> bool:
        """Return whether the parsers were given special tokens that a direct call would skip."""
        # Special tokens have brackets, so most replies need no further requests.
        if not (self.has_parsers and self._skips_special_tokens and {*message.text} & {"<", "["}):
            return False
        shown = await decode(self.send, ids, skip_special_tokens=False, after=self.prompt_ids)
        return shown != await self._text(ids)

    async def logprobs(self, ids: Sequence[int], logprobs: Sequence[float | None]) -> Any:
        """Return the `logprobs` of a chat completion, which name each token."""
        pairs = zip(ids, logprobs, strict=False)
        content = [{"token_id": token, "logprob": logprob} for token, logprob in pairs]
        return (await self._derender(ids, logprobs={"content": content}))["logprobs"]

    async def finish_reason(self, ids: Sequence[int], reason: str) -> str:
        """Return derender's finish reason for a generation that has ended for this reason."""
        return str((await self._derender(ids, finish_reason=reason))["finish_reason"])

    @property
    def _skips_special_tokens(self) -> bool:
        return bool(self.sampling.get("skip_special_tokens", True))

    async def _text(self, ids: Sequence[int]) -> str:
        skips = self._skips_special_tokens
        return await decode(self.send, ids, skip_special_tokens=skips, after=self.prompt_ids)

    async def _message(self, ids: Sequence[int], *, is_cut: bool) -> ParsedMessage:
        if not ids:  # Derender rejects that.
            return ParsedMessage(content=None if self.has_parsers else "")
        if not self.request.get("stream"):
            return await self._complete_message(ids)
        streamed = await self.streamed_message(ids)
        if not self.request.get("tools"):
            return streamed
        # A streaming parser that expects one token at a time may miss calls in a single chunk.
        try:
            complete = await self._complete_message(ids)
        except RouteFailed as failure:
            if failure.status != 400:
                raise
            return streamed  # A direct stream never meets the parser that has rejected the text.
        found = [(call.name, call.input) for call in streamed.calls]
        # Without streaming, some parsers close a call that was cut. A stream leaves it open.
        is_open = is_cut and any(call.arguments and call.input is None for call in streamed.calls)
        finished = complete.calls[:-1] if is_open else complete.calls
        has_all = all((call.name, call.input) in found for call in finished)
        return streamed if has_all and len(found) >= len(complete.calls) else complete

    async def _complete_message(self, ids: Sequence[int]) -> ParsedMessage:
        message = (await self._derender(ids))["message"]
        functions = [call["function"] for call in message.get("tool_calls") or ()]
        calls = [
            ParsedCall(random_id(CALL_ID_PREFIX), function["name"], function["arguments"])
            for function in functions[
                : 1 if self.request.get("parallel_tool_calls") is False else None
            ]
        ]
        return ParsedMessage(message.get("reasoning"), message.get("content"), calls)

    async def streamed_message(self, ids: Sequence[int]) -> ParsedMessage:
        """Use the streaming parsers, which treat white space and unfinished calls differently."""
        chunks, _ = await self.stream(ids, None, is_last=True)
        return message_of(chunks)

    async def stream(
        self, ids: Sequence[int], state: Any, *, is_last: bool
    ) -> tuple[list[JsonObject], Any]:
        """Give the streaming parsers further tokens. Return their chunks and their new state."""
        # Each request replays the earlier ones, so cut only where the next parser takes over.
        cuts = {0, ids.index(self.end_think_id) + 1 if self.end_think_id in ids else 0}
        for position, token in enumerate(ids):
            if token in self.markers:
                cuts |= {position, position + 1}
        starts = sorted(cuts)
        pieces: list[JsonObject] = [{"token_ids": ids[a:b]} for a, b in pairwise(starts)]
        if is_last:
            pieces.append({"token_ids": ids[starts[-1] :], "finish_reason": AS_GIVEN})
        elif starts[-1] < len(ids):
            pieces.append({"token_ids": ids[starts[-1] :]})
        body: JsonObject = {
            "stream": True,
            "prompt_token_ids": self.prompt_json,
            "chat_request": self.request,
            "stream_state": state,
        }
        chunks = []
        for piece in pieces:
            body["generate_chunk"] = {"choices": [{"index": 0, **piece}]}
            parsed = await post(self.send, DERENDER, body, JsonObject)
            body["stream_state"] = parsed["stream_state"]
            chunks.append(parsed["chunk"])
        return chunks, body["stream_state"]

    async def _derender(self, ids: Sequence[int], **fields: Any) -> Mapping[str, Any]:
        choices = [{"index": 0, "token_ids": ids, "finish_reason": AS_GIVEN, **fields}]
        generation = {"choices": choices, "prompt_token_ids": self.prompt_json}
        body = {"generate_response": generation, "chat_request": self.request}
        return mapping((await post(self.send, DERENDER, body, JsonObject))["choices"][0])
