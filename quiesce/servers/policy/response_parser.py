"""Reads a model server's response, and splits it into the loop's reply and the data to capture."""

from __future__ import annotations

import asyncio
import json
import math
import re
from bisect import bisect_right
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Any

import httpx
from attrs import evolve, frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.models.apis import UNKNOWN, sse
from quiesce.models.apis.api import ABORT, ERROR, ModelApi
from quiesce.participants.gym.client.connections import has_whole_body, read_content
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.blame import is_rejection
from quiesce.participants.gym.protocol.offload import LONG_BYTES, offload_if
from quiesce.servers.policy.model_time import end_silence
from quiesce.servers.policy.prompt_ids import IN_REPLY, Shortened
from quiesce.servers.policy.reply_stream import ReplyStream
from quiesce.servers.policy.request_rewrite import (
    ModelRequest,
    best_effort,
    decodable,
)
from quiesce.storage.journal.pieces import CUT
from quiesce.util.json_values import json_of, mapping
from quiesce.util.reply import Reply, as_unparsable

ABORTED = "the model server aborted the generation"
LINGER_S = 2.0  # how long to wait for a stream to close after its last event
# Model servers have no error type for output that they cannot parse, so only the text tells.
_OF_OUTPUT = re.compile(
    r"validation error for AnthropicContentBlock"  # vLLM
    r"|Failed to parse reasoning content"  # SGLang
    r"|Failed to parse input at pos|output that does not match the expected"  # llama.cpp
    r"|error parsing tool call: raw="  # Ollama
)


@frozen
class ModelReply:
    """A model server's response.

    Attributes:
        reply: The response for the agent loop, without the extra data for capture.
        data: The complete parsed response. A stream is folded into a single reply.
        error: The server's error text, if it reported an error with any status.
        unfinished: Whether the server closed the stream before the generation ended.
        events: The data of each event, or None if the reply was not streamed.
        is_long: Whether it is long enough, even without its prompt ids, to process in a thread.
        cut: For a live stream, returns the reply as far as the agent has taken it.
    """

    reply: Reply
    format: ModelApi
    data: Any = None
    error: str | None = None
    unfinished: bool = False
    events: Sequence[Any] | None = None
    is_long: bool = False
    cut: Callable[[float], ModelReply] | None = None

    @property
    def is_cut(self) -> bool:
        return CUT in self.reply.headers

    @property
    def is_unread(self) -> bool:
        """Whether its agent has closed it before any text, so that it is no turn."""
        return self.is_cut and not sse.has_content(self.reply.body)

    @property
    def succeeded(self) -> bool:
        return self.error is None and httpx.codes.is_success(self.reply.status)

    @property
    def is_unparsable(self) -> bool:
        """Whether it is known to be an error that the sampled text caused."""
        return self.error is not None and bool(_OF_OUTPUT.search(self.error))

    @property
    def lacks_token_ids(self) -> bool:
        outputs = best_effort(lambda: self.format.outputs(self.data)) or []
        return self.succeeded and not any(output.ids for output in outputs)

    @property
    def finish_reasons(self) -> list[str]:
        return self.format.finish_reasons(self.data)

    def check_finished(self) -> None:
        """Raise Refused for a generation that was cut short, and would look finished (W53)."""
        if not self.succeeded or self.is_cut:
            return
        if ABORT in (reasons := self.finish_reasons):
            raise Refused(wire.GENERATION_ABORTED, ABORTED)
        if ERROR in reasons:
            raise Refused(
                wire.GENERATION_ERROR, "the model server ended the generation with an error"
            )
        if self.unfinished and (reasons or not self.events):
            raise _failed("closed the stream before the generation ended")
        if self._is_empty():
            raise _failed("sent a reply without a generation")

    def _is_empty(self) -> bool:
        """Return whether the reply clearly contains no generation.

        The check is lenient, because APIs that quiesce cannot read also use paths like /generate.
        """
        encoded = "content-encoding" in dict(self.reply.headers)
        if self.format is UNKNOWN or self.unfinished or encoded:
            return False
        if self.data is None:  # such as a proxy's HTML page, or truncated JSON
            return not self.reply.body.rstrip().endswith((b"}", b"]"))
        return not mapping(self.data).get("choices", True)

    def for_the_caller(self) -> Reply:
        """Return the reply for the agent, marking a server failure that came with status 200.

        The mark is the header `wire.MODEL_ERROR`. An unparsable sample is no such failure.
        """
        if self.is_unparsable:
            return as_unparsable(self.reply)
        status = self.reply.status
        if self.error is None or not self.reply.good or is_rejection(status, self.error):
            return self.reply
        return evolve(self.reply, headers=(*self.reply.headers, (wire.MODEL_ERROR, "yes")))


def _failed(what: str) -> Refused:
    """Return the error for a failed generation. `what` says what the model server did."""
    return Refused(wire.GENERATION_FAILED, f"the model server {what}")


async def read(
    response: httpx.Response, head: Reply, request: ModelRequest, stream: ReplyStream
) -> ModelReply:
    """Read a response to its end. Raises httpx.RequestError if it does not arrive.

    Args:
        head: The status and headers to give to the agent loop.
        stream: Receives each event as it arrives, until the last event or an error, which are
            withheld.
    """
    end_silence()
    readable = "content-encoding" not in dict(head.headers)
    if not (response.is_success and readable and sse.is_stream(response.headers)):
        reply = evolve(head, body=await _read_body(response))
        if not reply.good:
            return ModelReply(reply, request.format, error=reply.body.decode(errors="replace"))
        if sse.looks_like_a_stream(reply.body):
            events = _Events(request, lambda _: None)
            return await offload_if(
                len(reply.body) > LONG_BYTES, partial(events.read_complete, reply)
            )
        text = request.parser.shorten(decodable(reply.body), IN_REPLY)
        return await offload_if(
            len(text.text) > LONG_BYTES, partial(_parse_complete, reply, text, request)
        )
    stream.begin_sample()
    events = _Events(request, partial(stream.add, head))
    lost = await _follow(response, events, stream)
    if events.is_cut:
        return events.up_to(head, stream.taken_bytes or 0)
    model_reply = await offload_if(events.is_long, partial(events.to_reply, head))
    if stream.has_live_sample:
        model_reply = evolve(model_reply, cut=partial(events.as_taken, model_reply))
    if lost is not None and not events.ended:
        raise lost
    # Without either header, the end of the body and a lost connection look the same.
    if model_reply.unfinished and not {"content-length", "transfer-encoding"} & set(
        response.headers
    ):
        raise httpx.RemoteProtocolError("the stream ended before the generation did")
    return model_reply


async def _read_body(response: httpx.Response) -> bytes:
    """Read a body that is not passed on. Each piece restarts the agent's read timeout."""
    if has_whole_body(response):
        return await read_content(response)
    pieces = []
    async for piece in response.aiter_bytes():
        end_silence()
        pieces.append(piece)
    return b"".join(pieces)


def is_aborted(api: ModelApi, body: bytes) -> bool:
    """Return whether a reply body in the format `api` reports an aborted generation."""
    return ABORT in api.finish_reasons(json_of(decodable(body)))


async def unless_aborted(api: ModelApi, pieces: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Pass a stream on, but end it with an error if its generation was aborted."""
    splitter, events_data = sse.EventSplitter(), list[Any]()
    async for piece in pieces:
        for event in splitter.feed(piece):
            events_data.append(sse.data_of(decodable(event)))
            if api.is_last(events_data[-1]) and _was_aborted(api, events_data):
                error = {"code": wire.GENERATION_ABORTED, "message": ABORTED}
                yield sse.event_of({"type": "error", "error": error})
                return
            yield event
    yield splitter.rest()


def _was_aborted(api: ModelApi, events: Sequence[Any]) -> bool:
    """Return whether these events in the format `api` report an aborted generation."""
    return ABORT in api.finish_reasons(best_effort(partial(api.fold, events)))


def _parse_complete(reply: Reply, text: Shortened, request: ModelRequest) -> ModelReply:
    """Parse a non-streamed reply, and strip the token fields that the loop did not request."""
    data = text.parse()
    error = _error_text(data) if request.format.has_failed(data) else None
    reply = evolve(reply, body=request.stripped(reply.body, data))
    return ModelReply(reply, request.format, data, error, is_long=len(text.text) > LONG_BYTES)


async def _follow(
    response: httpx.Response, events: _Events, stream: ReplyStream
) -> httpx.TransportError | None:
    """Feed the stream to `events`, and return the error if the connection was lost."""
    splitter, lost = sse.EventSplitter(), None

    def stop_if_closed() -> None:
        if events.can_cut_at(stream.taken_bytes or 0) and not linger.expired():
            events.is_cut = True
            linger.reschedule(0.0)

    try:
        async with asyncio.timeout(None) as linger:
            stream.on_taken = stop_if_closed if stream.is_live else None
            async for piece in response.aiter_bytes():
                count = len(events.parsed)
                for event in splitter.feed(piece):
                    events.take(event)
                if events.ended and len(events.parsed) > count and not events.is_cut:
                    linger.reschedule(asyncio.get_running_loop().time() + LINGER_S)
    except httpx.TransportError as error:
        lost = error
    except TimeoutError:
        pass
    finally:
        stream.on_taken = None
    events.take(splitter.rest())  # the standard drops an unterminated event; many clients do not
    return lost


class _Events:
    """Collects the events of one stream.

    Args:
        forward: Receives each event before the end. The rest wait until the call is recorded.

    Attributes:
        parsed: The parsed data of each event.
        ended: Whether a client would know by now that the reply is complete, or has failed.
        is_cut: Whether the generation is stopped, because the agent has closed the stream.
    """

    is_cut = False

    def __init__(self, request: ModelRequest, forward: Callable[[bytes], None]) -> None:
        self._request, self._forward = request, forward
        self._parsed_bytes = 0
        self._for_the_loop: list[bytes] = []
        # After each forwarded event: the bytes so far, and the length of `parsed`.
        self._ends = [(0, 0)]
        self._error: str | None = None
        self.parsed: list[Any] = []
        self.ended = False

    @property
    def is_long(self) -> bool:
        """Whether the stream is large enough to be processed in a thread."""
        return self._parsed_bytes > LONG_BYTES

    def read_complete(self, reply: Reply) -> ModelReply:
        """Read a stream that has arrived in one piece."""
        for event in sse.split_events(reply.body):
            self.take(event)
        return self.to_reply(reply)

    def take(self, event: bytes) -> None:
        """Record one server-sent event, and forward it without the token data quiesce requested.

        The last event, an error and anything after them are not forwarded yet.
        """
        text = sse.text_of(event)
        data = sse.data_in(decodable(text), self._parse)
        if isinstance(data, str) and b"\n" in text:  # events without empty lines between them
            for line in event.splitlines(keepends=True):
                self.take(line)
            return
        if self._request.format.has_failed(data):
            self._error = _error_text(data)
        elif sse.is_error(event):
            self._error = event.decode(errors="replace")
        if data is not None:
            self.parsed.append(data)
        self.ended = self.ended or self._error is not None or self._request.format.is_last(data)
        stripped = self._request.stripped(text, data, next(iter(self.parsed), None))
        if text and not stripped:
            return
        self._for_the_loop.append(event if stripped == text else sse.with_text(event, stripped))
        if not self.ended:
            self._ends.append((self._ends[-1][0] + len(self._for_the_loop[-1]), len(self.parsed)))
            self._forward(self._for_the_loop[-1])

    def _parse(self, text: bytes) -> Any:
        """Parse an event's JSON, reusing the prompt ids that were parsed before."""
        shortened = self._request.parser.shorten(text, IN_REPLY)
        self._parsed_bytes += len(shortened.text)
        return shortened.parse()

    def _count_within(self, taken_bytes: float) -> int:
        return bisect_right(self._ends, (taken_bytes, math.inf)) - 1

    def up_to(self, head: Reply, taken_bytes: float) -> ModelReply:
        """Return the reply that ends with the last event which the agent has taken."""
        count = self._count_within(taken_bytes)
        parsed = self.parsed[: self._ends[count][1]]
        api = self._request.format
        reply = Reply(head.status, (*head.headers, CUT), b"".join(self._for_the_loop[:count]))
        return ModelReply(reply, api, best_effort(partial(api.fold, parsed)), events=parsed)

    def can_cut_at(self, taken_bytes: float) -> bool:
        """Return False if the rest of the stream may have the token ids or the usage of a part."""
        part = self.up_to(Reply(200, (), b""), taken_bytes)
        if not sse.has_content(part.reply.body):
            return True
        has_finished = all(part.finish_reasons or [""])
        return not (has_finished or (self._request.added and part.lacks_token_ids))

    def as_taken(self, whole: ModelReply, taken_bytes: float) -> ModelReply:
        """Return the whole reply, unless the agent has left some of its text unread."""
        unread = self._for_the_loop[self._count_within(taken_bytes) : len(self._ends) - 1]
        return self.up_to(whole.reply, taken_bytes) if sse.has_content(b"".join(unread)) else whole

    def to_reply(self, head: Reply) -> ModelReply:
        """Merge the events so far into one reply, with the status and headers of `head`."""
        api = self._request.format
        folded = best_effort(partial(api.fold, self.parsed))
        finished = self.ended or api is UNKNOWN or all(api.finish_reasons(folded) or [""])
        reply = evolve(head, body=b"".join(self._for_the_loop))
        return ModelReply(reply, api, folded, self._error, not finished, self.parsed, self.is_long)


def _error_text(failed: Any) -> str:
    """Return the error in a failed reply or event as JSON text, without the other fields.

    The other fields may echo request options that quiesce added. An error text that mentions those
    options would be mistaken for a rejection of them.
    """
    inside = mapping(mapping(failed).get("response")) or mapping(failed)
    error = inside.get("error")
    if isinstance(error, str):  # TGI's `error_type` says whether the request was at fault
        return json.dumps({"error": error, "error_type": inside.get("error_type")})
    return json.dumps(error or failed, default=list)
