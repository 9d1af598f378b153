"""Serves a model call from tokens, and continues it if it was interrupted.

Nothing is retried here. An interrupted call is refused, and its tokens stay in the ledger. The
agent server then sends the same call again, exactly as it does after a restore.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import math
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import httpx
from attrs import evolve, field, frozen
from starlette.requests import Request

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.running.timing import now_s
from quiesce.models.apis import sse
from quiesce.models.apis.api import ABORT, DONE, ERROR, Output, VersionSpan
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.blame import is_turned_away
from quiesce.participants.gym.protocol.model_routes import generates
from quiesce.participants.gym.saved.token_progress import CallProgress, PreviousTurn, RolloutTokens
from quiesce.servers.http import correction
from quiesce.servers.policy.capture import (
    POLICY_VERSION,
    CallVersions,
    span_columns,
    version_spans,
)
from quiesce.servers.policy.loop_request import LoopRequest
from quiesce.servers.policy.model_time import CallTimer, end_silence, uncharged
from quiesce.servers.policy.options import TokenMode
from quiesce.servers.policy.reply_stream import ReplyStream
from quiesce.servers.policy.response_parser import ABORTED, LINGER_S, ModelReply
from quiesce.servers.policy.tokens.detection import detect
from quiesce.servers.policy.tokens.interface import (
    Contradicted,
    RenderedCall,
    ReplyWriting,
    RouteFailed,
    TokenApi,
    TokenChunk,
    UnknownServer,
    Unsupported,
    WrittenReply,
)
from quiesce.servers.policy.tokens.live import HEAD, KEEP_ALIVE_S, LiveSample
from quiesce.servers.policy.tokens.proof import Differs, proven, serves_chats
from quiesce.servers.policy.upstream import Upstream, content_of
from quiesce.util.logs import logger
from quiesce.util.reply import IDENTITY_FIELDS, Reply

log = logger("quiesce.gym.policy.tokens")

CALLS, FALLBACKS, CONTINUED, TOKENS_CONTINUED, REGENERATED, TOKENS_REGENERATED = wire.TOKEN_COUNTS
NOT_SERVED = "token mode does not serve it"

DETECT_TIMEOUT_S = 30.0
PROVE_TIMEOUT_S = 300.0  # Its requests wait in the same queue in which the calls would wait.
DETECT_EVERY_S = 60.0  # A server without token routes may be replaced by one that has them.
PROVE_EVERY_S = 3600.0  # If proofs were frequent, one could pass by chance.
MAX_LOGGED = 64  # distinct messages, each of which is logged once
# Request fields that name a session or a run, and those that the prompt's ids already cover.
_LABELS = ("user", "metadata", "client_metadata", "prompt_cache_key", *IDENTITY_FIELDS)
_IN_PROMPT = ("system", "instructions")


@frozen(kw_only=True)
class CallAttempt:
    """One attempt of a rollout's model call.

    Attributes:
        number: The call's position in its rollout.
        row: The key of its capture row.
        version: Returns the version of the weights that generate for this call right now.
        is_outdated: Takes the version that the model server reports for its last token, or "".
            Returns whether that server may have lost the trainer's weights.
        before_send: Raises Refused if a generation may no longer begin.
        until_unfrozen: Waits out a pause that has frozen this call, and may change the weights.
        until_tokens_known: Waits for the tokens that an earlier process has logged.
        on_change: Called when `tokens` has changed.
        faults: The routes that have answered with an error that may be transient.
    """

    request: Request
    loop_request: LoopRequest
    upstream: Upstream
    stream: ReplyStream
    tokens: RolloutTokens
    number: int
    incarnation: int
    row: str
    timer: CallTimer
    version: Callable[[], int]
    is_outdated: Callable[[str], bool]
    before_send: Callable[[], None]
    until_unfrozen: Callable[[], Awaitable[None]]
    until_tokens_known: Callable[[], Awaitable[None]]
    on_change: Callable[[], None]
    faults: list[str] = field(factory=list)

    @property
    def has_prefix(self) -> bool:
        """Whether tokens have been generated for a call with this number."""
        progress = self.tokens.progress.get(self.number)
        return progress is not None and bool(progress.ids)

    def check_continues(self, sample: LiveSample | None) -> None:
        """Raise Refused if the agent has read a part of another sample than this one."""
        wanted = self.request.headers.get(correction.SAMPLE)
        if wanted is not None and (sample is None or sample.id != wanted):
            raise self.lose_stream()

    def lose_stream(self) -> Refused:
        """Tell the caller that its agent's stream cannot continue, and have it call again."""
        self.stream.add(HEAD, correction.REPLACED)
        return Refused(wire.GENERATION_ABORTED, "a stream that its agent has begun to read is lost")

    def note_interruption(self) -> None:
        """Record that any new sample for this call is not its first."""
        self.tokens.interrupted.add(self.number)

    async def open(self, path: str, body: bytes | None, *, parses: bool = False) -> httpx.Response:
        """Return an unread response of the model server. Raises Refused.

        If the route `parses` a finished reply, status 500 says nothing about the server's health.
        """
        response = await self.upstream.open_route(self.request, path, body)
        if parses and response.status_code == 500:
            return response
        if _is_unavailable(response) and self.has_prefix:  # Forwarding would lose those tokens.
            await response.aclose()
            status = response.status_code
            raise Refused(wire.UNREACHABLE, f"{self.upstream.name} answered {path} with {status}")
        if response.status_code in (429, 500, 502, 504):  # After a 503 the call is sent again.
            self.faults.append(path)
        return response

    async def send(
        self, path: str, body: bytes | None = None, *, parses: bool = False
    ) -> httpx.Response:
        """Like `open`, but also read the response."""
        response = await self.open(path, body, parses=parses)
        await content_of(response)
        return response


@frozen
class TokenReply:
    """A finished call.

    Attributes:
        columns: Those of its capture row that `output` does not determine.
        cut: For a live stream, returns the reply as far as the agent has taken it.
    """

    reply: Reply
    output: Output
    columns: dict[str, Any]
    is_regenerated: bool
    cut: Callable[[float], Awaitable[TokenReply | ModelReply]] | None = None


class OutdatedWeights(Refused):
    """A sample may come from other weights than the trainer's, so its call is sent again."""

    def __init__(self, server: str) -> None:
        super().__init__(wire.GENERATION_ABORTED, f"{server} may have lost the current weights")


class _TurnedAway(Refused):
    """The token route takes no requests for now."""


class TokenGenerator:
    """The token mode of one policy server. It adds its counters to `counts`."""

    def __init__(
        self, name: str, mode: TokenMode, counts: Counter[str], versioned_fields: Iterable[str]
    ) -> None:
        self._ignored_fields = {*_LABELS, *_IN_PROMPT, *versioned_fields}
        self._name, self._mode, self._counts = name, mode, counts
        self._api: TokenApi | None = None
        self._detecting, self._was_unreachable = asyncio.Lock(), False
        self._detect_at_s = -math.inf
        self._has_verdict = False  # whether the last check failed without an outage or a timeout
        self._logged = set[str]()
        self._samples = WeakKeyDictionary[CallProgress, LiveSample]()

    @property
    def is_on(self) -> bool:
        """Whether the model server has been found to support token mode."""
        return self._api is not None

    async def generate(self, call: CallAttempt) -> TokenReply | ModelReply | None:
        """Generate what the call still lacks, or return None if it has to be forwarded.

        Raises:
            Refused: The generation was interrupted.
        """
        try:
            with uncharged():
                api = await self._detected(call) if generates(call.request.scope) else None
                if api is not None:
                    await call.until_tokens_known()
            if api is not None:
                return await self._generate_if_served(api, call)
        except Unsupported as reason:
            self._counts[FALLBACKS] += 1
            self._log_once(
                f"Token mode cannot serve a call ({reason}). Such calls are forwarded as they "
                f"are, and counted as {FALLBACKS}."
            )
        self._discard(call, NOT_SERVED)
        call.check_continues(None)
        call.stream.sample_id = ""
        return None

    def count_regeneration(self, tokens: int, reason: str) -> None:
        """Count an interrupted call that starts again from its prompt."""
        self._counts.update({REGENERATED: 1, TOKENS_REGENERATED: tokens})
        self._log_once(
            f"An interrupted call is repeated from its start, because {reason}. Such calls "
            f"are counted as {REGENERATED}. If there are many, the results favour short replies."
        )

    def _log_once(self, message: str, level: int = logging.WARNING) -> None:
        if message not in self._logged and len(self._logged) < MAX_LOGGED:
            self._logged.add(message)
            log.log(level, "%s: %s", self._name, message)

    async def _detected(self, call: CallAttempt) -> TokenApi | None:
        """Return the model server's token routes, if it has any. Finding out needs a call's key."""
        try:
            while self._should_detect(call):
                if self._was_unreachable:  # Calls to an unreachable server must not queue.
                    await call.send("/v1/models")
                    self._was_unreachable = False
                async with self._detecting:
                    if self._should_detect(call) and not self._was_unreachable:
                        return await self._detect(call)
        except Refused as refusal:
            self._was_unreachable = refusal.code == wire.UNREACHABLE
            if call.has_prefix or not self._was_unreachable:
                raise
        return self._api

    def _should_detect(self, call: CallAttempt) -> bool:
        """A call with tokens checks at once, unless the last check has reached a verdict."""
        is_undecided = self._mode != "off" and self._api is None
        is_urgent = call.has_prefix and not self._has_verdict
        return is_undecided and (is_urgent or now_s() >= self._detect_at_s)

    async def _detect(self, call: CallAttempt) -> TokenApi | None:
        server = call.upstream.name
        has_met_outage = False

        async def send(path: str, body: bytes | None = None) -> httpx.Response:
            nonlocal has_met_outage
            response = await call.send(path, body)
            has_met_outage |= _is_unavailable(response)
            return response

        self._has_verdict = False
        if self._detect_at_s > -math.inf:  # Other calls wait only for the first answer.
            self._detect_at_s = now_s() + DETECT_EVERY_S
        try:
            async with asyncio.timeout(None if call.has_prefix else DETECT_TIMEOUT_S):
                api = await detect(send, append_only=self._mode == "append_only")
            async with asyncio.timeout(None if call.has_prefix else PROVE_TIMEOUT_S):
                self._api = await proven(api, send)
        except (Unsupported, TimeoutError) as error:
            self._has_verdict = isinstance(error, Unsupported) and not has_met_outage
            pause_s = PROVE_EVERY_S if isinstance(error, Differs) else DETECT_EVERY_S
            self._detect_at_s = now_s() + pause_s
            level = logging.DEBUG if isinstance(error, UnknownServer) else logging.INFO
            self._log_once(
                f"Token mode is off for {server}: {str(error) or 'it did not answer in time'}.",
                level if self._mode == "auto" else logging.WARNING,
            )
        else:
            self._log_once(f"Token mode is on for {server}.", logging.INFO)
        return self._api

    async def _generate_if_served(
        self, api: TokenApi, call: CallAttempt
    ) -> TokenReply | ModelReply:
        """Generate, but raise Unsupported if only the token route turns a new call away."""
        try:
            return await self._generate(api, call)
        except _TurnedAway:
            with uncharged():
                if call.has_prefix or not await serves_chats(call.send):
                    raise
        try:
            return await self._generate(api, call)  # A pause may have just ended.
        except _TurnedAway:
            if call.has_prefix:
                raise
            raise Unsupported("its token route takes no requests, although chats work") from None

    async def _generate(self, api: TokenApi, call: CallAttempt) -> TokenReply | ModelReply:
        previous = call.tokens.turns.get(call.request.headers.get(wire.ROW, ""))
        path = call.request.scope["path"]
        rendered = await api.render(call.send, path, call.loop_request, previous)
        call.before_send()
        progress = self._progress_of(call, rendered)
        request = call.loop_request
        streams = request.format.streams(request.options or {})
        call.timer.restart(progress.worked_s, was_streamed=streams)
        prefix_length, routed_experts = len(progress.ids), None
        if prefix_length >= rendered.max_tokens:
            progress.finish_reason = progress.finish_reason or "length"
        sample = self._live_sample(call, rendered, progress)
        if not progress.finish_reason:
            try:
                routed_experts = await _generate_until_closed(call, rendered, progress, sample)
            except OutdatedWeights:
                # vLLM reports a version only at the end, so no earlier token can be trusted.
                self._discard(call, "its model server may have lost the current weights")
                raise
        generated = TokenChunk(
            progress.ids.tolist(), progress.logprobs.tolist(), progress.finish_reason,
            # The experts of a prefix were recomputed, so they may not be those that sampled it.
            routed_experts=None if prefix_length else routed_experts, details=progress.details,
        )  # fmt: skip
        reply: TokenReply | ModelReply
        if sample is None:
            written = await _write_reply(call, rendered, generated, rendered)
            reply = _token_reply(call, rendered, progress, generated, written)
        else:
            reply = await self._end_stream(call, rendered, progress, generated, sample)
        self._counts[CALLS] += 1
        if prefix_length:
            self._counts.update({CONTINUED: 1, TOKENS_CONTINUED: prefix_length})
        return reply

    def _live_sample(
        self, call: CallAttempt, rendered: RenderedCall, progress: CallProgress
    ) -> LiveSample | None:
        """Send the events that these tokens already have, if the agent reads the call live."""
        sample = self._samples.get(progress) if call.stream.is_live else None
        call.check_continues(sample)
        if sample is None and call.stream.is_live and (reply := rendered.live_reply()):
            sample = self._samples[progress] = LiveSample(reply)
        if sample is not None:
            sample.begin_attempt(call.stream)
        return sample

    async def _end_stream(
        self,
        call: CallAttempt,
        rendered: RenderedCall,
        progress: CallProgress,
        generated: TokenChunk,
        sample: LiveSample,
    ) -> TokenReply | ModelReply:
        """Send a live stream's remaining events but the last, unless its agent has closed it."""

        async def cut(taken_bytes: float) -> TokenReply | ModelReply:
            count = sample.events_within(taken_bytes)
            part = await sample.reply.cut(partial(call.send, parses=True), generated.ids, count)
            if not part.length:
                return ModelReply(part.reply, call.loop_request.format)
            # The experts of all tokens are encoded together.
            tokens = evolve(generated, routed_experts=None)
            return _token_reply(call, rendered, progress, tokens, part)

        if not progress.finish_reason:
            return await cut(call.stream.taken_bytes or 0)
        try:
            written = await _write_reply(call, rendered, generated, sample.reply)
        except Contradicted:
            if call.stream.taken_bytes is not None:
                return await cut(call.stream.taken_bytes)
            del self._samples[progress]  # The next attempt writes a new stream of the same tokens.
            raise call.lose_stream() from None
        sample.flush(call.stream)
        reply = _token_reply(call, rendered, progress, generated, written)

        async def as_taken(taken_bytes: float) -> TokenReply | ModelReply:
            if not sample.has_text_after(taken_bytes):
                return reply
            try:
                return await cut(taken_bytes)
            except Refused as refusal:  # The call is sent again, and keeps its tokens.
                raise Refused(wire.GENERATION_ABORTED, refusal.detail) from refusal

        return reply if call.stream.head is None else evolve(reply, cut=as_taken)

    def _progress_of(self, call: CallAttempt, rendered: RenderedCall) -> CallProgress:
        """Return the tokens from which this call continues, which may be none."""
        digest = self._digest(call, rendered)
        if call.has_prefix:
            progress = call.tokens.progress[call.number]
            if progress.digest != digest:
                self._discard(call, "its request or its prompt has changed")
            elif not (rendered.can_continue or progress.finish_reason):
                self._discard(call, "its sampling has state, such as a grammar or a penalty")
            else:
                return progress
        tokens = call.tokens
        progress = CallProgress(digest, call.incarnation, call.version())
        progress.is_regenerated = (
            call.number in tokens.interrupted or call.number in tokens.progress
        )
        tokens.progress[call.number] = progress
        return progress

    def _digest(self, call: CallAttempt, rendered: RenderedCall) -> str:
        """Hash what determines a call's tokens. A restored program may spell its body otherwise."""
        options = call.loop_request.options or {}
        relevant = {name: options[name] for name in options.keys() - self._ignored_fields}
        text = json.dumps([call.request.scope["path"], relevant], sort_keys=True, default=list)
        return hashlib.sha256(text.encode() + rendered.prompt_ids.tobytes()).hexdigest()

    def _discard(self, call: CallAttempt, reason: str) -> None:
        progress = call.tokens.progress.pop(call.number, None)
        if progress is not None and progress.ids:
            self.count_regeneration(len(progress.ids), reason)
            call.note_interruption()
            call.on_change()


def _is_unavailable(response: httpx.Response) -> bool:
    return response.is_server_error or response.status_code == 429


async def _write_reply(
    call: CallAttempt, rendered: RenderedCall, generated: TokenChunk, writer: ReplyWriting
) -> WrittenReply:
    """Return the reply, which may be an error if the parsers fail on these very tokens."""
    send = partial(call.send, parses=True)
    with suppress(RouteFailed):
        return await writer.write_reply(send, generated)
    first_token = TokenChunk(generated.ids[:1], generated.logprobs[:1], "length")
    try:
        await rendered.write_reply(send, first_token)
    except RouteFailed as failure:  # The server or the request is at fault, and not the sample.
        if failure.status == 500:
            raise Refused(wire.GENERATION_FAILED, f"{call.upstream.name}: {failure}") from None
        raise
    try:
        return await writer.write_reply(send, generated)  # The failure may have been transient.
    except RouteFailed as failure:
        if failure.status not in (400, 500):
            raise
        return await writer.write_unparsable(send, generated, failure)


async def _generate_until_closed(
    call: CallAttempt, rendered: RenderedCall, progress: CallProgress, sample: LiveSample | None
) -> Any:
    """Run `_generate_rest`, but close its request as soon as the agent closes its stream."""
    if sample is None:
        return await _generate_rest(call, rendered, progress, None)
    try:
        async with asyncio.timeout(None if call.stream.taken_bytes is None else 0) as scope:
            call.stream.on_taken = lambda: None if scope.expired() else scope.reschedule(0.0)
            return await _generate_rest(call, rendered, progress, sample)
    except TimeoutError:
        if not scope.expired():
            raise
        return None
    finally:
        call.stream.on_taken = None


async def _generate_rest(
    call: CallAttempt, rendered: RenderedCall, progress: CallProgress, sample: LiveSample | None
) -> Any:
    """Add the remaining tokens to `progress` as they arrive, and return their routed experts."""
    first, earlier_spans, start = call.version(), progress.spans, len(progress.ids)
    reported, routed_experts = tuple[VersionSpan, ...](), None
    response = await call.open(*rendered.generate_request(progress.ids.tolist()))
    header = response.headers.get(POLICY_VERSION, "")
    chunks = _chunks(call, rendered, response, is_live=sample is not None)
    async with aclosing(response), aclosing(chunks):
        async for chunk in chunks:
            await call.until_unfrozen()
            progress.extend(chunk.ids, chunk.logprobs, chunk.details)
            progress.worked_s = call.timer.read_s()
            length, reported = len(progress.ids) - start, chunk.versions or reported
            if call.is_outdated(chunk.versions[-1][0] if chunk.versions else header):
                raise OutdatedWeights(call.upstream.name)
            if chunk.ids or chunk.versions:
                versions = CallVersions(first, call.version()).reported_as(header)
                is_complete = sum(span.length for span in reported) == length
                spans = version_spans(reported if is_complete else (), length, versions)
                progress.spans = (*earlier_spans, *spans)
                progress.min_version = min(progress.min_version, versions.first)
            call.on_change()
            if chunk.finish_reason == ABORT:
                raise Refused(wire.GENERATION_ABORTED, ABORTED)
            progress.finish_reason = progress.finish_reason or chunk.finish_reason
            routed_experts = chunk.routed_experts or routed_experts
            if sample is not None and not progress.finish_reason:
                await sample.extend(call.stream, partial(call.send, parses=True), progress.ids)
    if not progress.finish_reason:
        raise Refused(wire.GENERATION_ABORTED, "the stream ended before the generation did")
    return routed_experts


async def _chunks(
    call: CallAttempt, rendered: RenderedCall, response: httpx.Response, *, is_live: bool
) -> AsyncGenerator[TokenChunk]:
    """Yield a generation's chunks until its stream ends or breaks.

    A caller that streams, but not live, receives comments meanwhile, so that its read timeout does
    not expire. The finished reply replaces them (W15).
    """
    if response.status_code == httpx.codes.SERVICE_UNAVAILABLE:
        raise _turned_away(call)
    if not (response.is_success and sse.is_stream(response.headers)):
        raise Unsupported(f"generating from tokens returned status {response.status_code}")
    request = call.loop_request
    streams = call.stream.correctable and request.format.streams(request.options or {})
    call.stream.is_live = is_live
    if streams:
        end_silence()
    splitter, keep_alive_at_s, linger_s = sse.EventSplitter(), -math.inf, None
    pieces = response.aiter_bytes()
    while True:
        if streams and not is_live and now_s() >= keep_alive_at_s:
            keep_alive_at_s = now_s() + KEEP_ALIVE_S
            call.stream.add(HEAD, b":\n\n")
        try:
            piece = await asyncio.wait_for(anext(pieces), linger_s)
        except (StopAsyncIteration, httpx.TransportError, TimeoutError):
            return
        for data in map(sse.text_of, splitter.feed(piece)):
            if data and data != DONE.encode():
                yield (chunk := _parsed(call, rendered, data))
                linger_s = LINGER_S if chunk.finish_reason else linger_s


def _parsed(call: CallAttempt, rendered: RenderedCall, data: bytes) -> TokenChunk:
    """Return an event's tokens. Raises Unsupported or Refused if it is invalid or an error."""
    try:
        chunk = rendered.parse_event(data)
    except ValueError:
        raise Unsupported("the model server sent an unknown kind of event") from None
    if len(chunk.ids) != len(chunk.logprobs):
        raise Unsupported("the model server did not send a logprob for each token")
    if chunk.finish_reason == ERROR:
        if is_turned_away(200, data.decode(errors="replace")):
            raise _turned_away(call)
        if not call.has_prefix:  # The request may be at fault, and the agent should get that error.
            raise Unsupported("generating from tokens failed")
        raise Refused(wire.GENERATION_FAILED, "the model server ended the generation with an error")
    return chunk


def _turned_away(call: CallAttempt) -> Refused:
    """Return the refusal that has a call sent again, although nothing was sampled in vain."""
    progress = call.tokens.progress.get(call.number)
    if progress is not None and not (progress.ids or progress.is_regenerated):
        del call.tokens.progress[call.number]
    return _TurnedAway(wire.GENERATION_ABORTED, "the model server takes no requests for now")


def _token_reply(
    call: CallAttempt,
    rendered: RenderedCall,
    progress: CallProgress,
    generated: TokenChunk,
    written: WrittenReply,
) -> TokenReply:
    """Return the call's outcome, and retain its tokens if the next prompt may extend them."""
    length = written.length
    if written.memo:
        sequence = rendered.prompt_ids + progress.ids[:length]
        call.tokens.add_turn(call.row, PreviousTurn(sequence, written.memo))
    output = Output(
        progress.ids[:length], list(generated.logprobs[:length]), rendered.prompt_ids,
        written.chars, routed_experts=generated.routed_experts,
    )  # fmt: skip
    oldest = CallVersions(progress.min_version, progress.min_version)
    columns = {
        "finish_reason": written.finish_reason,
        "incarnation": progress.incarnation,  # A restore may have rolled its weights back.
        **span_columns(progress.spans_up_to(length), oldest),
    }
    return TokenReply(written.reply, output, columns, progress.is_regenerated)
