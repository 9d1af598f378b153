"""Token mode on vLLM: its render, generate and derender routes."""

from __future__ import annotations

import time
from array import array
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Protocol

import msgspec
from attrs import define, evolve, field, frozen

from quiesce.models.apis import api_of
from quiesce.models.apis.api import DONE, ERROR, VersionSpan
from quiesce.models.images import images_in
from quiesce.participants.data_plane.tokens import TOKEN_TYPE
from quiesce.participants.gym.saved.token_progress import PreviousTurn
from quiesce.servers.policy.loop_request import LoopRequest
from quiesce.servers.policy.tokens import (
    vllm_chat,
    vllm_messages,
    vllm_proof,
    vllm_responses,
)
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
from quiesce.servers.policy.tokens.proof import Differs, Trial, compare, run_trials
from quiesce.servers.policy.tokens.routes import (
    CHAT,
    MESSAGES,
    RESPONSES,
    JsonObject,
    encode,
    json_reply,
    post,
    reject_options,
    stream_reply,
    tokenize,
)
from quiesce.servers.policy.tokens.vllm_parser import (
    DERENDER,
    ParsedGeneration,
    ParsedMessage,
    VllmParser,
    decode,
    random_id,
)
from quiesce.servers.policy.tokens.vllm_stream import VllmStream
from quiesce.util.json_values import json_of, mapping, mappings
from quiesce.util.reply import Reply, as_unparsable

GENERATE = "/inference/v1/generate"
# Sampling parameters that tell generated tokens from the prompt, or may do so.
STATEFUL = (
    "structured_outputs", "frequency_penalty", "presence_penalty", "bad_words",
    "repetition_detection", "extra_args", "watermarking",
)  # fmt: skip
STATEFUL_EVEN_IF_ZERO = ("seed", "thinking_token_budget")
DECODING = ("skip_special_tokens", "spaces_between_special_tokens")
DEFAULT_MAX_TOKENS = 16  # Render omits parameters that have their default value.
STUB = {"messages": [{"role": "user", "content": "x"}]}


class ReplyWriter(Protocol):
    """A module that writes the replies of one API as vLLM does."""

    def chat_options(self, request: JsonObject) -> JsonObject:
        """Return what the parsers need of a request, in chat form. Raises Unsupported."""

    def body(self, request: JsonObject, generation: ParsedGeneration) -> JsonObject:
        """Return the reply to a request that does not stream."""

    def events(self, request: JsonObject, generation: ParsedGeneration) -> Iterator[Any]:
        """Yield the events of a streamed reply."""

    def keep_alive(self, request: JsonObject, generation: ParsedGeneration, /) -> JsonObject:
        """Return an event that adds nothing to a streamed reply."""


WRITERS: dict[str, ReplyWriter] = {
    CHAT: vllm_chat,
    MESSAGES: vllm_messages,
    RESPONSES: vllm_responses,
}


class _Logprob(msgspec.Struct, gc=False):
    logprob: float | None


class _Logprobs(msgspec.Struct):
    content: list[_Logprob] | None = None


class _WeightSpan(msgspec.Struct):
    version: str | None
    start: int
    end: int


class _GenerateChoice(msgspec.Struct):
    token_ids: list[int] | None = None
    logprobs: _Logprobs | None = None
    finish_reason: str | None = None
    stop_reason: str | int | None = None
    weight_versions: list[_WeightSpan] | None = None
    routed_experts: Any = None


class _GenerateEvent(msgspec.Struct):
    choices: list[_GenerateChoice] = []
    usage: JsonObject | None = None
    error: Any = None


_EVENTS = msgspec.json.Decoder(_GenerateEvent)


@frozen(kw_only=True)
class VllmApi:
    """The token routes of a vLLM server, and what its replies depend on.

    Attributes:
        model: The name in its replies. `aliases` are all the names of that model.
        think_ids: The tokens `<think>` and `</think>`, if the model has them.
        can_disable_thinking: Whether the chat template knows the reasoning effort "none".
        turn_ends: The tokens that follow messages, if prompts are append-only.
        markers: The tokens that its streaming parsers need one at a time.
        hides_cuts: Whether a cut reply can end like a complete one, as in vLLM 0.32.
    """

    model: str
    aliases: frozenset[str]
    context_tokens: int
    has_parsers: bool
    stores_responses: bool
    think_ids: Sequence[int]
    can_disable_thinking: bool
    turn_ends: frozenset[int]
    markers: frozenset[int] = frozenset()
    hides_cuts: bool = False

    @classmethod
    async def connect(
        cls, send: Send, models: Sequence[JsonObject], *, append_only: bool
    ) -> VllmApi:
        """Find out how the server that lists these models is set up. Raises Unsupported."""
        try:
            prompt = await _prompt_ids(send, CHAT, STUB)
            probe = {"generate_response": {"choices": [{"index": 0, "token_ids": prompt[-1:]}]}}
            await post(send, DERENDER, probe | {"chat_request": STUB}, JsonObject)
        except Unsupported as error:
            raise Unsupported(
                f"{error}. Start vLLM 0.32 or later with --enable-scale-out"
            ) from None
        # A server with a store looks for the previous response. Any other rejects `background`.
        stored = {"input": "x", "background": True, "previous_response_id": "resp_none"}
        think_ids = await tokenize(send, "<think></think>")
        return cls(
            model=models[0]["id"],
            aliases=frozenset(model["id"] for model in models if not model.get("parent")),
            context_tokens=models[0]["max_model_len"],
            has_parsers=(await send(DERENDER, encode(probe))).is_error,  # They need `chat_request`.
            stores_responses=(await send(RESPONSES, encode(stored))).status_code != 400,
            think_ids=think_ids if len(think_ids) == 2 else (),
            can_disable_thinking=await _can_disable_thinking(send),
            turn_ends=await _turn_ends(send) if append_only else frozenset(),
        )

    async def prove(self, send: Send) -> VllmApi:
        """Compare a few replies with direct ones. Raises Unsupported."""
        trials = await run_trials(self, send, vllm_proof.probes(self.model))
        api = evolve(self, hides_cuts=vllm_proof.hides_cuts(trials))
        await vllm_proof.check_stop_reason(api, send, trials)
        sample = await vllm_proof.sample_reply(send)
        with suppress(Differs):
            return await api._compared(send, trials, sample)
        # More requests for each stream, which parsers need that look for one marker at a time.
        markers = await vllm_proof.markers_in(send, sample)
        api = evolve(api, markers=frozenset([*markers, *self.think_ids]))
        return await api._compared(send, trials, sample)

    async def _compared(
        self, send: Send, trials: Sequence[Trial], sample: vllm_proof.SampleReply | None
    ) -> VllmApi:
        for trial in trials:
            await compare(self, send, trial, vllm_proof.details)
        if sample is not None:
            parser = self.parser(send, sample.request, sample.sampling, sample.prompt_ids)
            await vllm_proof.check_parsers(parser, sample, hides_cuts=self.hides_cuts)
        return self

    def parser(
        self, send: Send, request: JsonObject, sampling: Mapping[str, Any], prompt: Sequence[int]
    ) -> VllmParser:
        """Return the parser for the reply to a chat request."""
        prompt_json = msgspec.Raw(encode(list(prompt)))
        end_think = self.think_ids[1] if self.think_ids else None
        # Parsers adjust these options of a request, which derender expects to have happened.
        request = request | {name: sampling.get(name, True) for name in DECODING}
        request.pop("stop", None)  # Derender rejects stop strings in a stream.
        return VllmParser(
            send, request, sampling, prompt, prompt_json, self.has_parsers, end_think, self.markers
        )

    async def render(
        self, send: Send, path: str, request: LoopRequest, previous: PreviousTurn | None
    ) -> VllmCall:
        """Turn the agent's request into tokens. Raises Unsupported."""
        if path not in WRITERS:
            raise Unsupported(f"its path is not one of {', '.join(WRITERS)}")
        body, fields = request.body, dict(mapping(json_of(request.body)))
        reject_options(fields, ("kv_transfer_params", "ec_transfer_params"))
        if images_in(fields, request.format.prompt):
            raise Unsupported("it has images, video or audio")
        if path == RESPONSES and self.stores_responses and fields.get("store", True):
            raise Unsupported("the model server would store its response")
        if (
            path == MESSAGES
            and not self.can_disable_thinking
            and vllm_messages.use_low_effort(fields)
        ):
            body = encode(fields)
        rendered = await post(send, f"{path}/render", body, JsonObject)  # This validates `fields`.
        _check_rendered(fields, rendered)
        chat_request = WRITERS[path].chat_options(fields) | STUB
        key = request.format.prompt
        max_tokens = rendered["sampling_params"].get("max_tokens", DEFAULT_MAX_TOKENS)
        ids = array(TOKEN_TYPE, rendered.pop("token_ids"))
        # Render fills the context if the request has no limit, or a larger one, as Claude Code's.
        limit = max_tokens if len(ids) + max_tokens < self.context_tokens else None
        prompt_ids, mark = await next_prompt(
            fields.pop(key), ids, previous,
            lambda stub: _prompt_ids(send, path, fields | {key: stub}),
            turn_ends=self.turn_ends, context_tokens=self.context_tokens, limit=limit,
        )  # fmt: skip
        if mark:
            max_tokens = min(max_tokens, self.context_tokens - len(prompt_ids))
        return VllmCall(self, path, fields, chat_request, rendered, mark, prompt_ids, max_tokens)


async def _turn_ends(send: Send) -> frozenset[int]:
    return await find_turn_ends(
        lambda stub: _prompt_ids(send, CHAT, {"messages": stub}),
        lambda ids: decode(send, ids, skip_special_tokens=True),
    )


async def _prompt_ids(send: Send, path: str, request: JsonObject) -> list[int]:
    return list((await post(send, f"{path}/render", request, JsonObject))["token_ids"])


async def _can_disable_thinking(send: Send) -> bool:
    """Repeat a check that vLLM makes for /v1/messages, but not for /v1/messages/render."""
    prompts = {}
    for effort in ("none", "low", "medium", "high", "xhigh", "max"):
        with suppress(Unsupported):
            prompts[effort] = await _prompt_ids(send, CHAT, STUB | {"reasoning_effort": effort})
    return "none" in prompts and prompts.pop("none") not in prompts.values()


def _check_rendered(request: JsonObject, rendered: JsonObject) -> None:
    """Raise Unsupported if the reply would need more than the ids and logprobs of one sample."""
    sampling = rendered["sampling_params"]
    if rendered.get("features"):
        raise Unsupported("its prompt has more than text")
    if sampling.get("n", 1) != 1:
        raise Unsupported("it requests several choices")
    if sampling.get("logprobs") or sampling.get("prompt_logprobs") is not None:
        raise Unsupported("it requests the logprobs of tokens that were not sampled")
    if sampling.get("stop") and sampling.get("min_tokens"):
        raise Unsupported("it sets both stop and min_tokens")
    if not request.get("include_reasoning", True):
        raise Unsupported("it turns off include_reasoning")


@define
class VllmCall:
    """A rendered call. See `RenderedCall`."""

    _api: VllmApi
    _path: str
    _request: JsonObject
    _chat_request: JsonObject
    _rendered: JsonObject
    _mark: HistoryMark | None
    prompt_ids: array[int]
    max_tokens: int
    _salt: str = field(init=False, factory=lambda: random_id(""))
    _created: int = field(init=False, factory=lambda: int(time.time()))

    @property
    def _sampling(self) -> Mapping[str, Any]:
        return mapping(self._rendered["sampling_params"])

    @property
    def can_continue(self) -> bool:
        value_of = self._sampling.get
        is_set = (value_of(name) is not None for name in STATEFUL_EVEN_IF_ZERO)
        return not (any(map(value_of, STATEFUL)) or any(is_set))

    def generate_request(self, prefix: Sequence[int]) -> tuple[str, bytes]:
        sampling = {
            **self._sampling,
            "logprobs": 0,
            "max_tokens": self.max_tokens - len(prefix),
            "min_tokens": max(0, self._sampling.get("min_tokens", 0) - len(prefix)),
            "stream_interval": self._sampling.get("stream_interval") or STREAM_INTERVAL,
        }
        body = self._rendered | {
            "token_ids": [*self.prompt_ids, *prefix],
            "sampling_params": sampling,
            "stream": True,
            "stream_options": {"include_usage": True},
        }
        return GENERATE, encode(body)

    def parse_event(self, data: bytes) -> TokenChunk:
        event = _EVENTS.decode(data)
        if event.error:
            return TokenChunk(finish_reason=ERROR)
        if not event.choices:
            return TokenChunk(details=mapping(mapping(event.usage).get("prompt_tokens_details")))
        [choice] = event.choices
        entries = choice.logprobs.content if choice.logprobs else None
        spans = choice.weight_versions or ()
        return TokenChunk(
            choice.token_ids or (),
            [entry.logprob for entry in entries or ()],
            choice.finish_reason or "",
            tuple(VersionSpan(str(span.version), span.end - span.start) for span in spans),
            choice.routed_experts,
            {"stop_reason": choice.stop_reason} if choice.finish_reason else {},
        )

    def live_reply(self) -> VllmStream | None:
        return VllmStream(self) if self._rendered["stream"] else None

    async def write_reply(self, send: Send, generated: TokenChunk) -> WrittenReply:
        generation = await self.parse(send, generated)
        if self._rendered["stream"]:
            return self.written(generation, stream_reply(self.events(generation)))
        if self._path == MESSAGES and (problem := vllm_messages.invalid_arguments(generation)):
            return self._error(400, problem, len(generation.ids))
        body = WRITERS[self._path].body(self._request, generation)
        return self._described(generation, json_reply(body), body)

    def events(self, generation: ParsedGeneration) -> list[Any]:
        """Return the events of a streamed reply, with a single one for each text."""
        return list(WRITERS[self._path].events(self._request, generation))

    def keep_alive(self, generation: ParsedGeneration) -> JsonObject:
        return WRITERS[self._path].keep_alive(self._request, generation)

    def written(self, generation: ParsedGeneration, reply: Reply) -> WrittenReply:
        """Describe a streamed reply that carries this generation."""
        body = api_of(self._path).fold_messages(mappings(self.events(generation)))
        return self._described(generation, reply, body)

    def _described(self, generation: ParsedGeneration, reply: Reply, body: Any) -> WrittenReply:
        api = api_of(self._path)
        [finish_reason] = api.finish_reasons(body)
        memo = "".join(map(self._mark.memo, api.messages(body))) if self._mark else ""
        chars = len(generation.message.text)
        return WrittenReply(reply, len(generation.ids), finish_reason, chars, memo)

    async def write_unparsable(
        self, _send: Send, generated: TokenChunk, failure: RouteFailed
    ) -> WrittenReply:
        message = mapping(mapping(json_of(failure.body)).get("error")).get("message")
        return self._error(failure.status, str(message or failure), len(generated.ids))

    def _error(self, status: int, message: str, length: int) -> WrittenReply:
        """Return the error with which vLLM responds if it cannot parse its `length` tokens."""
        kind = "BadRequestError" if status == 400 else "InternalServerError"
        error: JsonObject = {"type": kind, "message": message}
        body: JsonObject = {"type": "error", "error": error}
        if self._path != MESSAGES:
            body = {"error": error | {"param": None, "code": status}}
        if self._rendered["stream"]:
            reply = stream_reply([body, DONE] if self._path == CHAT else [body])
        else:
            reply = json_reply(body, status)
        return WrittenReply(as_unparsable(reply), length, ERROR, 0)

    def parser(self, send: Send) -> VllmParser:
        request = self._chat_request | {"stream": self._rendered["stream"]}
        return self._api.parser(send, request, self._sampling, self.prompt_ids)

    def unfinished(self, message: ParsedMessage, ids: Sequence[int]) -> ParsedGeneration:
        """Return a generation of which only the message and the tokens are known."""
        api = self._api
        model = self._request.get("model") or api.model
        return ParsedGeneration(
            id=self._rendered["request_id"],
            salt=self._salt,
            created=self._created,
            model=api.model if model in api.aliases else model,
            sampling={**self._sampling, "max_tokens": self.max_tokens},
            message=message,
            prompt_ids=self.prompt_ids,
            ids=ids,
            finish_reason="length",
            stop_reason=None,
            cached_tokens=None,
            reasoning_tokens=None,
            logprobs=None,
            routed_experts=None,
            hides_cuts=api.hides_cuts,
        )

    async def parse(self, send: Send, generated: TokenChunk) -> ParsedGeneration:
        parser = self.parser(send)
        message, length, stop_reason = await parser.parse(generated)
        ids = generated.ids[:length]
        cached = generated.details.get("cached_tokens")
        return evolve(
            self.unfinished(message, ids),
            finish_reason="stop" if isinstance(stop_reason, str) else generated.finish_reason,
            stop_reason=stop_reason,
            cached_tokens=cached and min(cached, len(self.prompt_ids)),  # It may count a prefix.
            reasoning_tokens=await self._count_reasoning(send, ids, message.reasoning),
            logprobs=await parser.logprobs(ids, generated.logprobs)
            if self._chat_request.get("logprobs")
            else None,
            routed_experts=generated.routed_experts,
        )

    async def _count_reasoning(
        self, send: Send, ids: Sequence[int], text: str | None
    ) -> int | None:
        """Count the reasoning tokens, which derender does not report."""
        if self._rendered.get("reasoning_parser_kwargs") is None:
            return None
        if not text:
            return 0
        if not self._api.think_ids:
            return min(len(ids), len(await tokenize(send, text)))
        start, end = self._api.think_ids
        return sum(token != start for token in (ids[: ids.index(end)] if end in ids else ids))
