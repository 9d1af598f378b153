"""What token mode needs from a model server. Each kind of server implements `TokenApi`."""

from __future__ import annotations

from array import array
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import httpx
from attrs import frozen

from quiesce.models.apis.api import VersionSpan
from quiesce.participants.gym.saved.token_progress import PreviousTurn
from quiesce.servers.policy.loop_request import LoopRequest
from quiesce.util.reply import Reply

STREAM_INTERVAL = 16  # Tokens per event. An event for each token costs eight times the CPU.


class Unsupported(Exception):
    """Token mode cannot serve this request, so it is forwarded. The message is a fixed phrase."""


class UnknownServer(Unsupported):
    """Token mode does not know this kind of model server, so no option would turn it on."""


class RouteFailed(Unsupported):
    """A route of the model server has responded with an error."""

    def __init__(self, path: str, response: httpx.Response) -> None:
        super().__init__(f"POST {path} returned status {response.status_code}")
        self.path = path
        self.status = response.status_code
        self.body = response.content


class Contradicted(Exception):
    """The complete reply does not begin with the text that its stream has sent."""


class Send(Protocol):
    """Sends a request to a healthy model server, with the headers of the agent's call."""

    async def __call__(self, path: str, body: bytes | None = None) -> httpx.Response:
        """POST a JSON body, or GET without one. Return the read response, whatever its status.

        `path` starts at the server's root, as in "/v1/models". Raises Refused if no server answers.
        """


@frozen
class TokenChunk:
    """Consecutive generated tokens: those of one stream event, or of a complete generation.

    Attributes:
        logprobs: One for each id.
        finish_reason: "" until the generation ends. Then "stop", "length", `ABORT` or `ERROR`.
        versions: The versions that the server reports for all tokens of the request so far.
        routed_experts: In the model server's own encoding.
        details: Whatever else the reply needs, such as usage. Later events replace earlier keys.
    """

    ids: Sequence[int] = ()
    logprobs: Sequence[float | None] = ()
    finish_reason: str = ""
    versions: tuple[VersionSpan, ...] = ()
    routed_experts: Any = None
    details: Mapping[str, Any] = {}


@frozen
class WrittenReply:
    """The reply that the model server would have sent. A stream is one complete body.

    Attributes:
        length: How many generated tokens belong to it. The rest followed a stop string.
        finish_reason: As the agent's API names it, for the capture row.
        chars: The length of its text.
        memo: What the next call needs to extend this one, or "" if it cannot. Snapshots store it.
    """

    reply: Reply
    length: int
    finish_reason: str
    chars: int
    memo: str = ""


class ReplyWriting(Protocol):
    """Turns the tokens of a finished generation into a reply."""

    async def write_reply(self, send: Send, generated: TokenChunk) -> WrittenReply:
        """Turn all generated tokens into the agent's reply. Raises Unsupported."""

    async def write_unparsable(
        self, send: Send, generated: TokenChunk, failure: RouteFailed, /
    ) -> WrittenReply:
        """Return what a direct call gives if its tokens cause this failure. Raises Unsupported."""


class LiveReply(ReplyWriting, Protocol):
    """The stream of one sample, which an agent reads while it is generated.

    It outlasts the attempts of its call, so each method may be cancelled and called again.
    `write_reply` returns a reply that begins with `events`, or raises Contradicted.
    """

    @property
    def events(self) -> Sequence[bytes]:
        """The events so far, which only grow. They never include the one that ends the reply."""

    async def extend(self, send: Send, ids: Sequence[int]) -> None:
        """Add the events for all tokens so far, of which none has ended the generation."""

    def keep_alive(self, ids: Sequence[int]) -> None:
        """Add an event without text."""

    async def cut(self, send: Send, ids: Sequence[int], count: int) -> WrittenReply:
        """Return the reply that has the first `count` events, and the fewest tokens for those."""


class RenderedCall(ReplyWriting, Protocol):
    """A model call whose prompt has been turned into tokens."""

    @property
    def prompt_ids(self) -> array[int]:
        """The prompt."""

    @property
    def max_tokens(self) -> int:
        """The most tokens that the complete reply may have."""

    @property
    def can_continue(self) -> bool:
        """False if sampling has state that a new request would lack, such as a grammar's."""

    def generate_request(self, prefix: Sequence[int]) -> tuple[str, bytes]:
        """Return the path and body of a streamed request for the tokens that follow `prefix`.

        `prefix` is shorter than `max_tokens`. Later calls of `parse_event` belong to this request.
        """

    def parse_event(self, data: bytes) -> TokenChunk:
        """Return the new tokens in an event's data, which is not `[DONE]`. Raises ValueError."""

    def live_reply(self) -> LiveReply | None:
        """Return a new stream for a sample, or None if the reply is not streamed."""


class TokenApi(Protocol):
    """The routes by which one kind of model server takes and returns tokens."""

    async def prove(self, send: Send) -> TokenApi:
        """Compare a few replies with direct ones, and return the API that gives the same.

        Raises:
            Unsupported: It says what has differed.
        """

    async def render(
        self, send: Send, path: str, request: LoopRequest, previous: PreviousTurn | None
    ) -> RenderedCall:
        """Turn the agent's request to `path` into tokens.

        Raises:
            Unsupported: Also if the server rejects the request, so that the agent gets its error.
        """
