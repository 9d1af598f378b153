"""`ModelApi`, which has all that is specific to one model API, and the types that it uses."""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from attrs import define, field, frozen

from quiesce.models.apis.content import Message
from quiesce.models.sampling import NEUTRAL, Parameters, Renamed, sampling_in
from quiesce.util.json_values import mapping

DONE = "[DONE]"
ABORT, ERROR = "abort", "error"  # the finish reasons of a generation that did not finish
LOGPROB = -0.5  # the logprob of every token of a `Generation`


class VersionSpan(NamedTuple):
    """Consecutive tokens from one version of the weights, named as the model server names it."""

    version: str
    length: int


@frozen
class Output:
    """The tokens of one generation in a reply. A field is None if the reply lacks it.

    Attributes:
        logprobs: As received. Their number may differ from that of the ids, and they may include
            None and non-finite values.
        chars: The length of the text, which tells an empty generation from one with missing ids.
        versions: Empty unless the model server reports a version for every id.
        routed_experts: In the model server's own encoding.
    """

    ids: Sequence[int] | None
    logprobs: list[float | None] | None
    prompt_ids: Sequence[int] | None
    chars: int = 0
    versions: tuple[VersionSpan, ...] = ()
    routed_experts: Any = None


@define(init=False)
class ToolCall:
    """A tool call to use as a model's reply, such as `ToolCall("add", n=1)`.

    Args:
        name: The tool's name.
        **arguments: The tool's arguments.
    """

    name: str
    arguments: dict[str, Any]

    def __init__(self, name: str, /, **arguments: Any) -> None:
        self.__attrs_init__(name, arguments)


# A reply to use in place of the model's: a text, tool calls, or a complete reply body of any API.
Action = str | ToolCall | Sequence[ToolCall] | Mapping[str, Any]


@frozen
class Generation:
    """The content of a scripted model's reply.

    Attributes:
        number: The position of the model call in its rollout, from 1. The reply's ids and
            timestamps derive from it, so that each attempt of a loop receives the same reply.
        include_usage: Whether the request asked for a last stream event that has no choices.
    """

    number: int
    model: str
    text: str
    tool_calls: Sequence[ToolCall] = ()
    include_usage: bool = False

    @property
    def only_text(self) -> str:
        """The text, for APIs without tool calls. Raises ValueError if there are tool calls."""
        if self.tool_calls:
            raise ValueError("This model API has no tool calls. Use a text as the reply.")
        return self.text

    @property
    def tokens(self) -> list[str]:
        """Made-up tokens: the text and the tool calls, split into words."""
        content = self.text + "".join(f"{call.name}{call.arguments}" for call in self.tool_calls)
        return re.findall(r"\S+\s*|\s+", content) or [""]

    @property
    def ids(self) -> list[int]:
        """A made-up id for each token, derived from its text."""
        return [zlib.crc32(token.encode()) % 50_000 for token in self.tokens]

    @property
    def prompt_ids(self) -> list[int]:
        """A made-up prompt of one token, whose id is the call's number."""
        return [self.number]

    @property
    def logprobs(self) -> list[float]:
        """The same made-up logprob for each token."""
        return [LOGPROB] * len(self.tokens)

    def chat_logprobs(self) -> list[dict[str, Any]]:
        """Return the tokens and logprobs in the form of a chat completion's `content`."""
        return [
            {"token": token, "logprob": LOGPROB, "bytes": None, "top_logprobs": []}
            for token in self.tokens
        ]

    def numbered_calls(self) -> Iterator[tuple[str, str, str]]:
        """Yield the id, name and JSON arguments of each tool call."""
        for index, call in enumerate(self.tool_calls):
            yield f"call_{self.number}_{index}", call.name, json.dumps(call.arguments)


def is_event(*types: str) -> Callable[[Any], bool]:
    """Return a predicate for events of these types. A string such as `[DONE]` is its own type."""
    return lambda event: (mapping(event).get("type") or event) in types


def has_error(event: Any) -> bool:
    """Return whether a reply or a stream event reports an error."""
    found = mapping(event)
    return "error" in (found.get("type"), found.get("object")) or bool(found.get("error"))


def as_single_event(reply: Callable[[Generation], Any]) -> Callable[[Generation], Iterable[Any]]:
    """Turn a builder of complete replies into one that streams the reply as a single event."""
    return lambda generation: (reply(generation), DONE)


@frozen
class ModelApi:
    """Describes one API of model servers: how to request tokens, find them and strip them.

    Attributes:
        name: The API's name in messages.
        path: The end of its request paths. Servers may add a prefix.
        prompt: The request field that holds the prompt.
        outputs: Returns the generations in a reply.
        fold: Merges a stream's events into the equivalent non-streamed reply.
        reply_key: A key by which its replies can be told from those of other APIs.
        owns_event: Returns whether an event shows that its stream is one of this API.
        fold_messages: The same as `fold`, but also with the tool calls and reasoning, which
            capturing tokens does not need.
        messages: Returns a message for each choice in a reply, or [] for another API's reply.
        strip: Removes the named fields from a reply or an event in place, and empties an event that
            was sent only for them. Servers differ in how they omit fields, so it also gets the
            stream's first event, or the reply itself. It must not change anything inside a field
            that `brought` lists.
        reply: Builds the reply for a `Generation`, including its tokens. Scripted models use it,
            and tests use it as an example of the format.
        events: The same as `reply`, for a stream.
        finish_reasons: Returns why each generation in a reply or a folded stream ended, or "" if
            the reply does not say.
        asks: Sets of capture fields to add to a request, from the largest to the smallest. If a
            server rejects one set, the next is tried.
        stream_asks: Replaces `asks` for streamed requests, unless it is empty.
        clashes: For a request option, the capture fields that would change its meaning.
        brought: For a reply field, the request fields that cause it. `include:x` stands for x in
            the list or object `include`.
        hint: What the user should set if tokens are missing.
        is_last: Returns whether an event tells the client that the reply is complete.
        has_failed: Returns whether an event or a reply reports an error.
        hides_aborts: Whether some servers of this API report an aborted generation as finished.
        always_streams: Whether replies are streamed even if the request does not set `stream`.
        sampling_field: The request field that holds the sampling parameters, if they are nested.
        sampling_names: The sampling parameters that the API has.
        spell_sampling: Rewrites the object with those parameters as the API's servers need it.
    """

    name: str
    path: str
    prompt: str
    outputs: Callable[[Any], list[Output]]
    fold: Callable[[Sequence[Any]], Any]
    reply_key: str
    owns_event: Callable[[Mapping[str, Any]], bool]
    fold_messages: Callable[[Sequence[Any]], Any]
    messages: Callable[[Any], list[Message]]
    strip: Callable[[Any, frozenset[str], Any], None]
    reply: Callable[[Generation], Any]
    events: Callable[[Generation], Iterable[Any]]
    finish_reasons: Callable[[Any], list[str]]
    asks: tuple[Mapping[str, Any], ...] = ({},)
    stream_asks: tuple[Mapping[str, Any], ...] = ()
    clashes: Mapping[str, frozenset[str]] = field(factory=dict)
    brought: Mapping[str, frozenset[str]] = field(factory=dict)
    hint: str = ""
    is_last: Callable[[Any], bool] = lambda event: event == DONE
    has_failed: Callable[[Any], bool] = has_error
    hides_aborts: bool = False
    always_streams: bool = False
    sampling_field: str = ""
    sampling_names: frozenset[str] = frozenset(NEUTRAL)
    spell_sampling: Callable[[dict[str, Any]], dict[str, Any]] = dict

    def with_sampling(
        self, request: Mapping[str, Any], sampling: Parameters, renamed: Renamed
    ) -> tuple[dict[str, Any], Parameters]:
        """Return the fields that set `sampling` in a request, and all parameters that it then has.

        Parameters that this API or its server lacks are left out of both.
        """
        names = {name for name in self.sampling_names if renamed.get(name, name)}
        known = {name: sampling[name] for name in sampling if name in names}
        own = request.get(self.sampling_field) if self.sampling_field else request
        found = (sampling_in(own, renamed) | known).items()
        parameters = {name: value for name, value in found if name in names}
        if not (self.sampling_field and known):
            return {renamed.get(name) or name: known[name] for name in known}, parameters
        if isinstance(own, list):  # SGLang takes an object for each prompt of a batch.
            return {self.sampling_field: [{**mapping(one), **known} for one in own]}, parameters
        return {self.sampling_field: self.spell_sampling({**mapping(own), **known})}, parameters

    def streams(self, request: Mapping[str, Any]) -> bool:
        """Return whether the reply to this request is streamed."""
        return self.always_streams or bool(request.get("stream"))

    def asks_for(self, request: Mapping[str, Any]) -> list[Mapping[str, Any]]:
        """Return alternative sets of request fields that ask for token ids and logprobs.

        They are to be tried in order. Fields that would change this request's meaning are omitted.
        """
        asks = self.stream_asks if self.stream_asks and self.streams(request) else self.asks
        barred = {name for key, names in self.clashes.items() if request.get(key) for name in names}
        return [{name: ask[name] for name in ask if name not in barred} for ask in asks]
