"""Token mode on SGLang, for chat completions that do not stream.

SGLang has no route that resolves a request's sampling parameters, and none for its streaming
parsers. So only settings whose effect is known are accepted, and all else is forwarded.
"""

from __future__ import annotations

import time
import uuid
from array import array
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from attrs import define, frozen

from quiesce.models.apis import chat, fields
from quiesce.models.apis.api import ABORT, ERROR
from quiesce.models.images import images_in
from quiesce.participants.data_plane.tokens import TOKEN_TYPE
from quiesce.participants.gym.saved.token_progress import PreviousTurn
from quiesce.servers.policy.loop_request import LoopRequest
from quiesce.servers.policy.tokens.append_only import (
    HistoryMark,
    find_turn_ends,
    next_prompt,
)
from quiesce.servers.policy.tokens.interface import (
    STREAM_INTERVAL,
    RouteFailed,
    Send,
    TokenChunk,
    Unsupported,
    WrittenReply,
)
from quiesce.servers.policy.tokens.proof import CHAT_PROBES, compare, run_trials
from quiesce.servers.policy.tokens.routes import (
    CHAT,
    JsonObject,
    encode,
    json_reply,
    post,
    tokenize,
    without_nulls,
)
from quiesce.util.json_values import json_of, mapping, mappings
from quiesce.util.reply import as_unparsable

# The accepted values of server arguments. Other parsers add grammars or change the decoding.
SETTINGS: dict[str, tuple[Any, ...]] = {
    "sampling_defaults": ("openai",),
    "incremental_streaming_output": (True,),
    "tool_call_parser": (None, "qwen", "qwen25"),
    "reasoning_parser": (None, "qwen3"),
    "preferred_sampling_params": (None,),
    "default_chat_template_kwargs": (None,),
    "allow_auto_truncate": (False,),
}
# All three count only the tokens that the same request has generated.
PENALTIES = {"frequency_penalty": 0, "presence_penalty": 0, "repetition_penalty": 1}
SAMPLING = ("temperature", "top_p", "top_k", "min_p", "logit_bias", "ignore_eos", *PENALTIES)
KNOWN_OPTIONS = {
    *SAMPLING, "model", "messages", "tools", "max_tokens", "max_completion_tokens", "user",
    "chat_template_kwargs", "cache_salt",
}  # fmt: skip
DEFAULTS = {
    "stream": False,
    "n": 1,
    "tool_choice": "auto",
    "logprobs": False,
    "parallel_tool_calls": True,
}
PARSE_REASONING = "/separate_reasoning"
PARSE_CALLS = "/parse_function_call"
THINK, END_THINK = "<think>", "</think>"


class _MetaInfo(msgspec.Struct):
    output_token_logprobs: list[tuple[float | None, int, Any]] = []
    completion_tokens: int = 0
    cached_tokens: int = 0
    finish_reason: JsonObject | None = None
    weight_version: Any = None
    weight_versions: Any = None


class _SglangEvent(msgspec.Struct):
    meta_info: _MetaInfo | None = None


_EVENTS = msgspec.json.Decoder(_SglangEvent)


@frozen
class SglangApi:
    """The token routes of an SGLang server. `turn_ends` is empty unless prompts are append-only."""

    settings: Mapping[str, Any]
    context_tokens: int
    end_think_id: int
    turn_ends: frozenset[int]

    @classmethod
    async def connect(
        cls, send: Send, models: Sequence[JsonObject], *, append_only: bool
    ) -> SglangApi:
        """Check how the server that lists these models is set up. Raises Unsupported."""
        settings = mapping(json_of((await send("/server_info")).content))
        for name, accepted in SETTINGS.items():
            if settings.get(name) not in accepted:
                flag, values = name.replace("_", "-"), " or ".join(map(str, accepted))
                raise Unsupported(f"SGLang's --{flag} must be {values}")
        if not (settings.get("chat_template") or ".jinja").endswith(".jinja"):
            raise Unsupported("SGLang's --chat-template must be a .jinja file")  # Others add stops.
        end_think = await tokenize(send, END_THINK)
        if settings.get("reasoning_parser") and len(end_think) != 1:
            raise Unsupported(f"the model has no token for {END_THINK}")
        turn_ends = frozenset[int]()
        if append_only:
            turn_ends = await find_turn_ends(
                lambda stub: _prompt_ids(send, {"messages": stub}),
                lambda ids: _decode(send, ids, skip_special_tokens=True),
            )
        return cls(settings, models[0]["max_model_len"], end_think[-1], turn_ends)

    async def prove(self, send: Send) -> SglangApi:
        """Compare a few replies with direct ones. Raises Unsupported."""
        for trial in await run_trials(self, send, CHAT_PROBES):
            await compare(self, send, trial, _details)
        return self

    async def render(
        self, send: Send, path: str, request: LoopRequest, previous: PreviousTurn | None
    ) -> SglangCall:
        """Turn the agent's request into tokens. Raises Unsupported."""
        if path != CHAT:
            raise Unsupported(f"its path is not {CHAT}")
        options = without_nulls(mapping(json_of(request.body)))
        _check_options(options)
        ids = array(TOKEN_TYPE, await _prompt_ids(send, options))  # This validates `options`.
        limit = options.get("max_completion_tokens", options.get("max_tokens"))
        if limit is not None and (type(limit) is not int or limit < 1):
            raise Unsupported("its token limit is not a positive integer")
        if len(ids) >= self.context_tokens:
            raise Unsupported("its prompt is too long")
        ids, mark = await next_prompt(
            options.pop("messages"), ids, previous,
            lambda stub: _prompt_ids(send, options | {"messages": stub}),
            turn_ends=self.turn_ends, context_tokens=self.context_tokens, limit=limit,
        )  # fmt: skip
        thinks = (
            bool(self.settings.get("reasoning_parser"))
            and mapping(options.get("chat_template_kwargs")).get("enable_thinking") is not False
            and self.end_think_id not in ids[-2:]  # A template turns thinking off by closing it.
        )
        return SglangCall(self, options, mark, thinks, limit, ids)


def _details(_direct: JsonObject, ids: Sequence[int], reason: str) -> JsonObject:
    return {"matched": ids[-1] if reason == "stop" else None}


def _check_options(options: JsonObject) -> None:
    for name in sorted(options.keys() - KNOWN_OPTIONS):
        if options[name] != DEFAULTS.get(name):
            raise Unsupported(f"it sets {name!r:.40}")
    if images_in(options, "messages"):
        raise Unsupported("it has images, video or audio")
    if ":" in str(options.get("model")):
        raise Unsupported("it names a LoRA adapter")
    if any(mapping(tool.get("function")).get("strict") for tool in mappings(options.get("tools"))):
        raise Unsupported("it has strict tools")
    if any(message.get("tools") for message in mappings(options.get("messages"))):
        raise Unsupported("its messages add tools")


async def _prompt_ids(send: Send, request: JsonObject) -> list[int]:
    return list((await post(send, "/tokenize", request, JsonObject))["tokens"])


async def _decode(send: Send, ids: Sequence[int], *, skip_special_tokens: bool) -> str:
    body = {"tokens": ids, "skip_special_tokens": skip_special_tokens}
    return str((await post(send, "/detokenize", body, JsonObject))["text"])


@define
class SglangCall:
    """A rendered call. See `RenderedCall`."""

    _api: SglangApi
    _options: JsonObject
    _mark: HistoryMark | None
    _thinks: bool
    _limit: int | None
    prompt_ids: array[int]
    _received: int = 0  # tokens of the current request

    @property
    def max_tokens(self) -> int:
        return self._limit or self._api.context_tokens - len(self.prompt_ids)

    @property
    def can_continue(self) -> bool:
        return all(self._options.get(name, off) == off for name, off in PENALTIES.items())

    def generate_request(self, prefix: Sequence[int]) -> tuple[str, bytes]:
        self._received = 0
        sampling = without_nulls({name: self._options.get(name) for name in SAMPLING})
        sampling["max_new_tokens"] = self._limit and self._limit - len(prefix)
        body = {
            "input_ids": [*self.prompt_ids, *prefix],
            "sampling_params": sampling | {"stream_interval": STREAM_INTERVAL},
            "require_reasoning": self._thinks,
            "cache_salt": self._options.get("cache_salt"),
            "return_logprob": True,
            "stream": True,
        }
        return "/generate", encode(body)

    def parse_event(self, data: bytes) -> TokenChunk:
        if (meta := _EVENTS.decode(data).meta_info) is None:
            return TokenChunk(finish_reason=ERROR)
        tokens, reason = meta.output_token_logprobs, fields.finish_reason(meta.finish_reason)
        self._received += len(tokens)
        if self._received != meta.completion_tokens:
            if reason == ABORT:  # That event may repeat earlier tokens.
                return TokenChunk(finish_reason=ABORT)
            raise ValueError("The stream has skipped or repeated tokens.")
        versions = {"weight_version": meta.weight_version, "weight_versions": meta.weight_versions}
        return TokenChunk(
            [token for _, token, _ in tokens],
            [logprob for logprob, _, _ in tokens],
            reason,
            fields.reported_spans(meta.weight_versions, self._received),
            details={
                "matched": mapping(meta.finish_reason).get("matched"),
                "cached_tokens": min(meta.cached_tokens, len(self.prompt_ids)),
                "metadata": without_nulls(versions),
            },
        )

    def live_reply(self) -> None:
        """Return None, because calls that stream are forwarded."""

    async def write_reply(
        self, send: Send, generated: TokenChunk, *, parses_calls: bool = True
    ) -> WrittenReply:
        ids, reason, matched = (
            generated.ids,
            generated.finish_reason,
            generated.details.get("matched"),
        )
        shown = ids[:-1] if isinstance(matched, int) else ids
        text = await _decode(send, shown, skip_special_tokens=not self._options.get("tools"))
        message = await self._parse(send, text, parses_calls=parses_calls)
        if "tool_calls" in message and reason == "stop":
            reason, matched = "tool_calls", None
        ending = {"logprobs": None, "finish_reason": reason, "matched_stop": matched}
        body = {
            "id": uuid.uuid4().hex,
            "object": "chat.completion",
            "created": int(time.time()),
            "model": self._options.get("model", "default"),
            "choices": [{"index": 0, "message": message, **ending}],
            "usage": self._usage(generated),
            "metadata": generated.details.get("metadata"),
        }
        memo = self._mark.memo(*chat.messages(body)) if self._mark else ""
        return WrittenReply(json_reply(body), len(ids), reason, len(text), memo)

    async def write_unparsable(
        self, send: Send, generated: TokenChunk, failure: RouteFailed
    ) -> WrittenReply:
        if (failure.path, failure.status) == (PARSE_CALLS, 500):  # SGLang leaves them as text.
            return await self.write_reply(send, generated, parses_calls=False)
        if (failure.path, failure.status) != (PARSE_REASONING, 500):
            raise failure
        error = {
            "object": "error",
            "message": "Failed to parse reasoning content",
            "type": "InternalServerError",
            "param": None,
            "code": 500,
        }
        return WrittenReply(as_unparsable(json_reply(error, 500)), len(generated.ids), ERROR, 0)

    async def _parse(self, send: Send, text: str, *, parses_calls: bool) -> JsonObject:
        message: JsonObject = {"role": "assistant", "content": text, "reasoning_content": None}
        if parser := self._api.settings.get("reasoning_parser"):
            opening = THINK if self._thinks and not text.startswith(THINK) else ""
            body = {"text": opening + text, "reasoning_parser": parser}
            parts = await post(send, PARSE_REASONING, body, JsonObject)
            text = parts["text"] or ""
            message |= {"content": text, "reasoning_content": parts["reasoning_text"] or None}
        parser, tools = self._api.settings.get("tool_call_parser"), self._options.get("tools")
        if parses_calls and parser and tools and "<tool_call>\n" in text:
            body = {"text": text, "tool_call_parser": parser, "tools": tools}
            parts = await post(send, PARSE_CALLS, body, JsonObject)
            message["content"] = parts["normal_text"] or ""
            for index, call in enumerate(parts["calls"]):
                entry = chat.tool_call(
                    f"call_{uuid.uuid4().hex[:24]}", call["name"], call["parameters"]
                )
                message.setdefault("tool_calls", []).append(entry | {"index": index})
        return message

    def _usage(self, generated: TokenChunk) -> JsonObject:
        ids, end = generated.ids, self._api.end_think_id
        reasoning = (ids.index(end) + 1 if end in ids else len(ids)) if self._thinks else 0
        cached = self._api.settings.get("enable_cache_report") and generated.details.get(
            "cached_tokens"
        )
        return {
            **chat.token_counts(len(self.prompt_ids), len(ids)),
            "prompt_tokens_details": {"cached_tokens": cached} if cached else None,
            "reasoning_tokens": reasoning,
            "completion_tokens_details": {"reasoning_tokens": reasoning},
        }
