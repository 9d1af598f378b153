"""Forwards requests to the model server behind a policy server.

Requests of agent loops get capture fields added, which make the model server return token ids and
logprobs, and their replies have the extra data stripped. If the server rejects such a field, fewer
are sent. A level is an index into an API's sets of capture fields. Level 0 adds the most.
"""

from __future__ import annotations

import asyncio
import functools
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from functools import partial
from typing import Any
from urllib.parse import quote, unquote

import httpx
from attrs import define
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from quiesce.fsm.ports.outcome import Refused
from quiesce.models.apis import UNKNOWN, api_of, sse
from quiesce.models.apis.api import ModelApi
from quiesce.models.apis.prompts import (
    short_request,
    similar_request,
    without_effects,
)
from quiesce.participants.gym.client.connections import (
    NEW_CONNECTION,
    ON_REFUSED,
    ConnectionPool,
    complete_request,
    is_refusal,
    no_cookies,
    with_login,
)
from quiesce.participants.gym.client.plain_http import Pieces
from quiesce.participants.gym.client.urls import base_url
from quiesce.participants.gym.protocol import weights, wire, work
from quiesce.participants.gym.protocol.blame import (
    NONFINITE,
    SETUP,
    TRY_LATER,
    blame_for,
    error_in,
    is_turned_away,
    own_words,
    real_status,
)
from quiesce.participants.gym.protocol.ends import RETRY_PAUSES_S
from quiesce.participants.gym.protocol.model_routes import generates
from quiesce.participants.gym.protocol.offload import offload_if_long
from quiesce.servers.http import correction
from quiesce.servers.http.asgi import encoded, join_url
from quiesce.servers.policy.loop_request import LoopRequest
from quiesce.servers.policy.model_servers import url_at_root
from quiesce.servers.policy.model_time import uncharged
from quiesce.servers.policy.reply_stream import ReplyStream
from quiesce.servers.policy.request_rewrite import (
    ModelRequest,
    with_capture_fields,
)
from quiesce.servers.policy.response_parser import (
    ModelReply,
    is_aborted,
    read,
    unless_aborted,
)
from quiesce.util.error_log import ThrottledLog
from quiesce.util.json_values import json_of
from quiesce.util.logs import logger
from quiesce.util.reply import UNCOMPRESSED, Reply, reply_headers
from quiesce.util.secrets import redacted_url

log = logger("quiesce.gym.policy")
Probe = Callable[[bytes], Awaitable[int]]

RECHECK_CALLS = 100  # every 100th call tries all fields again, since servers get replaced
CONFIRMATIONS = 5  # how often an error that names no field must recur to count as a rejection
_NOT_UNDERSTOOD = (400, 422, 501)
_BUSY = (429, 502, 503, 529)
_BUSY_PAUSES_S = (0.25, 1, 4, 8, 16, 32, 0)  # These outlast a limit per minute.
_BROKEN = (200, 500, 502, 504)  # An error with any other status precedes the generation.
_OF_A_FIELD = re.compile(r"log.?prob|token.?ids", re.IGNORECASE)
_UNSUPPORTED = re.compile(
    r"not (support|permitted)"
    r"|(unknown|unsupported|unrecognized|unexpected|extra)[\w ]{0,20}(field|param|arg|input)",
    re.IGNORECASE,
)

TRIES = 3  # attempts for a request whose connection is lost, or whose logprobs cannot be encoded
IDLE_S = 0.25  # longer than the gaps between a tool's consecutive model calls
MAX_KINDS = 1024  # size of the caches of request kinds and URLs
_NO_TIMEOUT = httpx.Timeout(None).as_dict()
_LOST = (httpx.ReadError, httpx.WriteError, httpx.RemoteProtocolError)
_OURS = frozenset(
    {
        wire.ROLLOUT, wire.RUN, wire.LINEAGE, wire.CALL, wire.AFTER, correction.HEADER,
        wire.DURING_PAUSE, wire.DIGEST, wire.HOLDS_IMAGES, wire.SAMPLING, weights.HEADER,
        work.HEADER, wire.PROBE, correction.SAMPLE,
        "x-quiesce-within",  # other releases send it
        "host", "content-length", "keep-alive", *UNCOMPRESSED,
        # The body is forwarded in one piece.
        "connection", "expect", "te", "trailer", "transfer-encoding", "upgrade",
    }
)  # fmt: skip

# -- rejected capture fields -----------------------------------------------------------------------


def _rejects_fields(model_reply: ModelReply, sent: ModelRequest) -> bool:
    """Return whether the model server seems to reject the fields added to get token ids.

    That is so if its error calls the request invalid or mentions one of those fields, and has no
    other known cause.
    """
    status, error = model_reply.reply.status, model_reply.error
    if error is None or not sent.added or _is_nonfinite(error):
        return False
    if blame_for(status, error) in (TRY_LATER, SETUP):
        return bool(_UNSUPPORTED.search(error))
    return _names_a_field(error, sent) or status in _NOT_UNDERSTOOD


def _is_nonfinite(error: str) -> bool:
    """Return whether the server could not encode the logprob of a sampled token."""
    return NONFINITE in own_words(error)


def _names_a_field(error: str, sent: ModelRequest) -> bool:
    # Skip plain words such as `include`, which any error may contain.
    names = (name for name in sent.added if not name.isalpha())
    return any(name in error for name in names) or bool(
        _OF_A_FIELD.search(error) or _UNSUPPORTED.search(error)
    )


async def is_refused_again(probe: Probe, body: bytes, refusal: ModelReply) -> bool:
    """Return False if a request with the same fields and other text succeeds.

    An error that names one of those fields may then be quoting the sample. A busy server
    says nothing about them, so it is probed again.
    """
    similar = similar_request(body, refusal.error or "") or without_effects(body)
    if similar is None:
        return True
    for pause_s in _BUSY_PAUSES_S:
        status = await probe(similar)
        if status not in _BUSY or status == refusal.reply.status:
            return status != httpx.codes.OK
        with uncharged():
            await asyncio.sleep(pause_s)
    return True


def _request_kind(request: Mapping[str, Any]) -> Hashable:
    """Return a key for the request's model and the options that it uses, such as `stream`.

    Whether a server accepts the added fields that ask for token ids depends on these.
    """
    used = frozenset(name for name, value in request.items() if value)
    return hash((str(request.get("model")), used))


@define
class _AcceptedLevel:
    """Tracks which token-requesting fields the model server accepts for one kind of request.

    Fields that it has accepted are never dropped, because training needs the tokens.
    """

    _level: int | None = None
    _calls: int = 0

    def first_level(self) -> int:
        """Count a model call, and return which set of token-requesting fields to try first.

        Level 0 has the most fields. It is tried again now and then, even if it was rejected.
        """
        self._calls += 1
        return (self._level or 0) if self._calls % RECHECK_CALLS else 0

    def covers(self, level: int) -> bool:
        """Return whether the server has accepted this level's fields."""
        return self._level is not None and self._level <= level

    def record_success(self, level: int) -> bool:
        """Record that the server has accepted a level. Return whether fewer fields are now sent."""
        falls = self._level is None and level > 0
        if not self.covers(level):
            self._level = level
        return falls


# -- forwarding ------------------------------------------------------------------------------------


class Upstream:
    """A client for the model server.

    Args:
        adds_fields: Whether to add capture fields to the requests of agent loops.
        inner: An httpx transport to use instead of the network.

    Attributes:
        check_weights: Called before each request that uses the model, and raises Refused if the
            server may have other weights than the trainer's.
        on_refused: Called when the server refuses a connection.
    """

    def __init__(
        self, url: str, *, adds_fields: bool, inner: httpx.AsyncBaseTransport | None
    ) -> None:
        self._transport = inner or ConnectionPool(retries=2)
        self.client = httpx.AsyncClient(
            base_url=base_url(url, "upstream"),
            headers=UNCOMPRESSED,
            transport=self._transport,
            timeout=None,
            cookies=no_cookies(),
        )
        self.name = f"the model server {redacted_url(str(self.client.base_url))}"
        self.check_weights: Callable[[], None] = lambda: None
        self.on_refused: Callable[[], None] = lambda: None
        self._adds_fields = adds_fields
        self._headers = [(name.lower(), value) for name, value in self.client.headers.raw]
        self._url_below = functools.lru_cache(MAX_KINDS)(self._url_below_upstream)
        self._url_at_root = functools.cache(partial(url_at_root, self.client.base_url))
        self._accepted_level = functools.lru_cache(MAX_KINDS)(lambda *_: _AcceptedLevel())
        self._connection_errors = ThrottledLog(log)
        self._outside_calls = self._outside_calls_ended = 0  # calls without a rollout

    async def forward(self, request: Request, body: bytes) -> Response:
        """Forward a request that belongs to no rollout, streaming the response if it is a stream.

        An aborted generation is retried or reported as an error, because the caller may compute a
        reward from the text (W53). Raises Refused(upstream_unreachable) or
        Refused(generation_aborted).
        """
        api = api_of(request.scope["path"]) if generates(request.scope) else UNKNOWN
        if api is UNKNOWN:
            response = await self._open(request, body)
            return self._streamed(response, response.aiter_bytes())
        api = await offload_if_long(body, lambda: api_of(request.scope["path"], json_of(body)))
        with self._counted():
            for pause_s in RETRY_PAUSES_S:
                response = await self._open(request, body)
                if response.is_success and sse.is_stream(response.headers):
                    return self._streamed(response, self._counted_events(response, api))
                if "ndjson" in response.headers.get("content-type", ""):
                    return self._streamed(response, response.aiter_bytes())
                content = await content_of(response)
                if not await offload_if_long(content, partial(is_aborted, api, content)):
                    forwarded = Response(content, response.status_code)
                    forwarded.raw_headers += encoded(self._head_of(response).headers)
                    return forwarded
                await asyncio.sleep(pause_s or 0)
        raise Refused(
            wire.GENERATION_ABORTED,
            f"{self.name} aborts every generation, even on retries. "
            "Check whether it is paused, and read its log.",
        )

    async def open_route(self, request: Request, path: str, body: bytes | None) -> httpx.Response:
        """POST a JSON body, or GET without one, with the headers of an agent's `request`.

        `path` starts at the server's root, and must be safe to repeat. The response is not read.
        Raises Refused(upstream_unreachable).
        """
        headers = [pair for pair in request.headers.raw if not pair[0].startswith(b"content-")]
        headers.append((b"content-type", b"application/json"))
        method, url = "GET" if body is None else "POST", self._url_at_root(path)
        send = partial(self._send_to, method, url, headers, [body or b""])
        try:
            return await self._with_retries(send, lambda: True)
        except httpx.RequestError as error:
            raise _unreachable(error) from error

    async def probe(self, request: Request, body: bytes) -> int:
        """Send a call's request with another body, and return 200 or the status of its error."""
        try:
            response = await self._open(request, body)
            error = error_in(response.status_code, await content_of(response))
        except Refused:
            return httpx.codes.BAD_GATEWAY
        return 200 if error is None else real_status(response.status_code, error)

    async def until_outside_calls_end(self) -> None:
        """Wait until model calls outside rollouts, such as a tool's, have stopped for IDLE_S."""
        ended = 0
        while self._outside_calls or ended != self._outside_calls_ended:
            ended = self._outside_calls_ended
            await asyncio.sleep(IDLE_S)

    @contextmanager
    def _counted(self) -> Iterator[None]:
        """Count the enclosed work as a call in flight that belongs to no rollout."""
        self._outside_calls += 1
        try:
            yield
        finally:
            self._outside_calls -= 1
            self._outside_calls_ended += 1

    async def _counted_events(
        self, response: httpx.Response, api: ModelApi
    ) -> AsyncIterator[bytes]:
        """Yield a stream's events, counting it as a call in flight without a rollout."""
        with self._counted():
            async for event in unless_aborted(api, response.aiter_bytes()):
                yield event

    async def _open(self, request: Request, body: bytes) -> httpx.Response:
        """Send a request, retrying if that is safe, and return the unread response."""
        send = partial(self._send, request, [body])
        # Other requests may have effects, such as loading weights. They are sent only once, on a
        # new connection.
        harmless = request.method == "GET" or api_of(request.scope["path"]) is not UNKNOWN
        try:
            return await (self._with_retries(send, lambda: True) if harmless else send(True))
        except httpx.RequestError as error:
            raise _unreachable(error) from error

    def _streamed(self, response: httpx.Response, pieces: AsyncIterator[bytes]) -> Response:
        """Return a response that streams `pieces` with the status and headers of `response`."""

        async def then_closed() -> AsyncIterator[bytes]:
            """Yield the pieces, and then close the model server's response."""
            async with aclosing(response):
                async for piece in pieces:
                    yield piece

        streamed = StreamingResponse(then_closed(), response.status_code)
        streamed.raw_headers = encoded(self._head_of(response).headers)
        return streamed

    async def generate(
        self,
        request: Request,
        own: LoopRequest,
        stream: ReplyStream,
        before_send: Callable[[], None],
        on_lost: Callable[[], None],
    ) -> ModelReply:
        """Send a model call with added fields that ask for token ids and logprobs.

        If the server rejects fields that it has never accepted, fewer are added, and finally none.
        Raises Refused(upstream_unreachable).

        Args:
            own: The agent loop's request.
            stream: Receives a streamed reply as it arrives, except for its end.
            before_send: Called before each try, and raises if the request may no longer be sent.
            on_lost: Called after each try that may have sampled tokens, but has no usable reply.
        """
        api, options = own.format, own.options or {}
        levels = api.asks_for(options) if self._adds_fields and own.is_trained else [{}]
        accepted = self._accepted_level(api.name, _request_kind(options))
        level = accepted.first_level()
        tries = 1

        def may_repeat() -> bool:
            return stream.is_replaceable() and not stream.has_live_sample

        while True:
            sent = with_capture_fields(own, levels[level])
            send = partial(self._send_and_read, request, sent, stream, before_send)
            send = partial(_reporting_loss, send, sent, on_lost)
            try:
                model_reply = await self._with_retries(send, may_repeat)
            except httpx.RequestError as error:
                raise _unreachable(error) from error
            if not sent.added or model_reply.is_unparsable or not stream.is_replaceable():
                break
            # Only the added fields make such a sample fail.
            if _is_nonfinite(model_reply.error or "") and tries < TRIES:
                tries += 1
                continue
            if accepted.covers(level):
                break
            # Once the server has accepted only fewer fields, a rejection needs no new proof.
            is_known = accepted.covers(len(levels)) and _rejects_fields(model_reply, sent)
            if not (is_known or await self._is_due_to_fields(request, own, sent, model_reply)):
                break
            level += 1
        if model_reply.succeeded and accepted.record_success(level):
            log.warning(
                "%s rejects the fields %s in some requests for %s. Requests with the same model "
                "and options are now sent without them, so token ids or logprobs may be missing.",
                self.name, ", ".join(sorted(levels[0].keys() - levels[level].keys())), api.name,
            )  # fmt: skip
        return model_reply

    async def _is_due_to_fields(
        self, request: Request, own: LoopRequest, sent: ModelRequest, model_reply: ModelReply
    ) -> bool:
        """Return whether the added fields have caused an error, and not the sample.

        If the error names one, a probe with them must fail too. Otherwise a greeting must get it
        each time with them, and never without.
        """
        status = model_reply.reply.status
        is_rejected = _rejects_fields(model_reply, sent)
        if is_rejected and _names_a_field(model_reply.error or "", sent):
            probe = partial(self.probe, request)
            with uncharged():
                return await is_refused_again(probe, b"".join(sent.body), model_reply)
        if not is_rejected and status != httpx.codes.INTERNAL_SERVER_ERROR:
            return False
        bodies = (b"".join(each.body) for each in (sent, with_capture_fields(own, {})))
        with_fields, plain = (short_request(body, keeps_settings=True) or body for body in bodies)
        with uncharged():
            for body, expected in [(with_fields, status), (plain, 200)] * CONFIRMATIONS:
                async with aclosing(await self._open(request, body)) as response:
                    if response.status_code != expected:
                        return False
        return True

    async def _with_retries[T](
        self, send: Callable[[bool], Awaitable[T]], may_repeat: Callable[[], bool]
    ) -> T:
        """Call `send`, and retry if the connection is lost. Raises the last httpx.RequestError.

        The argument of `send` says whether to use a new connection. `may_repeat()` says whether a
        retry is still safe.
        """
        tries = 1
        while True:
            self.check_weights()
            try:
                result = await send(tries > 1)
            except _LOST as error:
                if tries == TRIES or not may_repeat():
                    raise
                self._connection_errors.record(f"Lost a connection to {self.name}", error)
                tries += 1
            else:
                self._connection_errors.reset()
                return result

    async def _send_and_read(
        self,
        request: Request,
        sent: ModelRequest,
        stream: ReplyStream,
        before_send: Callable[[], None],
        new_connection: bool,
    ) -> ModelReply:
        """Call `before_send`, send the model request once, and read its whole reply."""
        before_send()
        async with aclosing(await self._send(request, sent.body, new_connection)) as response:
            return await read(response, self._head_of(response), sent, stream)

    async def _send(self, request: Request, body: Pieces, new_connection: bool) -> httpx.Response:
        """Send a request to the model server once, and return the unread response."""
        url = self._url_of(request)
        return await self._send_to(request.method, url, request.headers.raw, body, new_connection)

    async def _send_to(
        self,
        method: str,
        url: httpx.URL,
        headers: list[tuple[bytes, bytes]],
        body: Pieces,
        new_connection: bool,
    ) -> httpx.Response:
        headers = [pair for pair in headers if pair[0].decode("latin-1") not in _OURS]
        own_headers = dict(headers)
        headers = [pair for pair in self._headers if pair[0] not in own_headers] + headers
        extensions = {
            "timeout": _NO_TIMEOUT,
            NEW_CONNECTION: new_connection,
            ON_REFUSED: self._before_reconnecting,
        }
        outgoing = complete_request(method, url, headers, body, extensions)
        try:
            response = await self._transport.handle_async_request(with_login(outgoing))
        except httpx.ConnectError as error:
            if is_refusal(error):
                self.on_refused()
            raise
        response.request = outgoing
        return response

    def _before_reconnecting(self) -> None:
        """Keep the transport's own retries from reaching a server that has just restarted."""
        self.on_refused()
        self.check_weights()

    def _url_of(self, request: Request) -> httpx.URL:
        """Return the model server's URL for an incoming request."""
        scope = request.scope
        return self._url_below(scope["path"], scope.get("raw_path") or b"", scope["query_string"])

    def _url_below_upstream(self, path: str, raw_path: bytes, query: bytes) -> httpx.URL:
        """Return the target URL, which stays below the upstream's whatever the path is (W28)."""
        # Only the raw path distinguishes `%2F`, as in a model's name, from `/`.
        written = raw_path if unquote(raw_path) == path else path.replace("%", "%25")
        route = quote(written, safe="%/:@!$&'()*+,;=~").encode() + (b"?" + query if query else b"")
        if self.client.base_url.path.endswith("/v1/") and route.startswith(b"/v1/"):
            route = route.removeprefix(b"/v1")  # OpenAI base URLs usually include it
        return join_url(self.client.base_url, route)

    def _head_of(self, response: httpx.Response) -> Reply:
        """Return the response's status and headers.

        A redirect to the upstream is pointed at this server, so that the call is still captured.
        """
        headers = [
            (name, self._rewrite_redirect(value) if name == "location" else value)
            for name, value in reply_headers(response.headers.raw)
        ]
        return Reply(response.status_code, tuple(headers), b"")

    def _rewrite_redirect(self, location: str) -> str:
        """Turn a redirect to the model server into a path on this server. Others stay."""
        base = self.client.base_url
        path = base.raw_path.decode().rstrip("/") + "/"
        for prefix in (f"{base.scheme}://{base.netloc.decode()}{path}", path):
            if location.startswith(prefix):
                return location[len(prefix) - 1 :]
        return location


async def _reporting_loss(
    send: Callable[[bool], Awaitable[ModelReply]],
    sent: ModelRequest,
    on_lost: Callable[[], None],
    new_connection: bool,
) -> ModelReply:
    """Make one try, and call `on_lost` if it fails after the model may have begun."""
    try:
        model_reply = await send(new_connection)
    except _LOST:
        on_lost()
        raise
    try:
        model_reply.check_finished()
    except Refused:
        on_lost()
    if (error := model_reply.error) is not None:
        has_broken = model_reply.reply.status in _BROKEN and not _rejects_fields(model_reply, sent)
        # A paused vLLM begins a stream with its error.
        first_event = next(iter(model_reply.events or ()), None)
        if model_reply.format.has_failed(first_event) and is_turned_away(200, error):
            has_broken = False
        if has_broken or _is_nonfinite(error):
            on_lost()
    return model_reply


async def content_of(response: httpx.Response) -> bytes:
    """Read the body and close the response. Raises Refused if the connection fails."""
    try:
        async with aclosing(response):
            return await response.aread()
    except httpx.RequestError as error:
        raise _unreachable(error) from error


def _unreachable(error: httpx.RequestError) -> Refused:
    """Return the refusal that reports this failed request to the model server."""
    cause = f"{type(error).__name__}: {error}"
    return Refused(wire.UNREACHABLE, f"Got no complete response from the model server ({cause}).")
