"""All there is to know of one model API, as one record."""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from attrs import define, field, frozen

from quiesce.participants.gym.protocol.loose_json import mapping

DONE = "[DONE]"
ABORT, ERROR = "abort", "error"  # the finish reasons of a generation that did not finish
LOGPROB = -0.5  # of every token of a `Generation`


class VersionSpan(NamedTuple):
    """Consecutive tokens that one version of the weights generated, by its name on the server."""

    version: str
    length: int


@frozen
class Output:
    """The tokens of one generation in a reply. None: the reply does not say. logprobs: as they
    came, of any length, with None and what is not finite. chars: of the text, to tell an empty
    generation from a lost one. versions: empty unless the model server reports them for all ids.
    routed_experts: as the model server encodes them."""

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


# What a model is made to say: a text, calls of tools, or a whole reply of whichever API.
Action = str | ToolCall | Sequence[ToolCall] | Mapping[str, Any]


@frozen
class Generation:
    """What a scripted model says. number: of the model call in its rollout, from 1. Ids and times
    in the reply come from it, so that two lives of a loop hear the same."""

    number: int
    model: str
    text: str
    tool_calls: Sequence[ToolCall] = ()

    @property
    def only_text(self) -> str:
        """For APIs without tool calls. Raises ValueError if there are any."""
        if self.tool_calls:
            raise ValueError("this API has no tool calls: answer with a text")
        return self.text

    @property
    def tokens(self) -> list[str]:
        whole = self.text + "".join(f"{call.name}{call.arguments}" for call in self.tool_calls)
        return re.findall(r"\S+\s*|\s+", whole) or [""]

    @property
    def ids(self) -> list[int]:
        return [zlib.crc32(token.encode()) % 50_000 for token in self.tokens]

    @property
    def prompt_ids(self) -> list[int]:
        return [self.number]

    @property
    def logprobs(self) -> list[float]:
        return [LOGPROB] * len(self.tokens)

    def chat_logprobs(self) -> list[dict[str, Any]]:
        return [
            {"token": token, "logprob": LOGPROB, "bytes": None, "top_logprobs": []}
            for token in self.tokens
        ]

    def numbered_calls(self) -> Iterator[tuple[str, str, str]]:
        """Id, name and arguments of each."""
        for index, call in enumerate(self.tool_calls):
            yield f"call_{self.number}_{index}", call.name, json.dumps(call.arguments)


def is_event(*types: str) -> Callable[[Any], bool]:
    """Is an event one of these? Of one that is a text, such as `[DONE]`, that is its type."""
    return lambda event: (mapping(event).get("type") or event) in types


def has_error(event: Any) -> bool:
    found = mapping(event)
    return "error" in (found.get("type"), found.get("object")) or bool(found.get("error"))


def at_once(reply: Callable[[Generation], Any]) -> Callable[[Generation], Iterable[Any]]:
    """The events of a server that streams no smaller pieces."""
    return lambda generation: (reply(generation), DONE)


@frozen
class ReplyFormat:
    """One API of model servers.

    name: in messages. path: how the paths of its requests end; servers put prefixes before it.
    prompt: the field of a request that has the prompt. always_streams: without `stream`, too.

    asks: what is added to a request to get tokens and logprobs, from the most to the least; servers
    refuse what they do not know, and then the next one is tried. stream_asks: where those of
    streams differ. clashes: by an option of a request, the fields that would change what it does.
    hint: what to set if tokens are missing.

    brought: fields of the reply by what a request says to get them (`include:x`: x in the list or
    object `include`). strip: makes a reply or an event what it would be without the named ones, and
    empties an event that would not have come. Servers differ in that, so it also gets the stream's
    first event, or the reply itself. It must not change anything inside a brought field.

    outputs: the generations in a reply. fold: the events of a stream as the reply that would have
    come at once. is_last: does a reader know after this event that the reply is whole? has_failed:
    does it say that it never will be? finish_reasons: why each generation of a reply or a folded
    stream ended, or "" where it does not say. hides_aborts: some servers of this API report an
    aborted generation as a finished one.

    reply, events: what a server says for a `Generation`, its tokens included. Scripted models use
    them, and tests read them as the examples of the format.
    """

    name: str
    path: str
    prompt: str
    outputs: Callable[[Any], list[Output]]
    fold: Callable[[Sequence[Any]], Any]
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

    def streams(self, request: Mapping[str, Any]) -> bool:
        return self.always_streams or bool(request.get("stream"))

    def asks_for(self, request: Mapping[str, Any]) -> list[Mapping[str, Any]]:
        """The asks that leave its meaning as it is."""
        asks = self.stream_asks if self.stream_asks and self.streams(request) else self.asks
        barred = {name for key, names in self.clashes.items() if request.get(key) for name in names}
        return [{name: ask[name] for name in ask if name not in barred} for ask in asks]
