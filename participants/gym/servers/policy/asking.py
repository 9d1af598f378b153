"""Asks a model server for more than the loop did, and takes that out of the reply again."""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterator, Mapping
from functools import lru_cache, partial
from typing import Any, TypeVar

from attrs import frozen

from quiesce.fsm.ports.logs import logger
from quiesce.participants.gym.servers.policy.formats.reply_format import ReplyFormat
from quiesce.participants.gym.servers.policy.loop_request import LoopRequest
from quiesce.participants.gym.servers.policy.prompt_ids import PromptParser

log = logger("quiesce.gym.policy")

T = TypeVar("T")
# In the last part of a path. An unknown one may generate: a marked row is better than a lost turn.
_GENERATES_NOTHING = re.compile(
    r"(?<![a-z])((de)?tokenize|count_?tokens|input_tokens|token_counter|(en|de)code|(de)?render"
    r"|template|(batch)?embed[a-z]*|rerank(ing)?|score|similarity|classify|pooling"
    r"|moderations|parse|health[a-z]*|ping|ready|metrics|version|info|props|show|models|files"
    r"|conversations|abort|cancel|cache|lora|weights|profile|session|sleep|wake)(?![a-z])"
)
_SPACED = re.compile(rb"[^:]*: ")


def generates(scope: Mapping[str, Any]) -> bool:
    """Is it a call that the policy may answer with tokens (W35)?"""
    return scope["method"] == "POST" and _may_generate(scope["path"])


@lru_cache(256)
def _may_generate(path: str) -> bool:
    return not _GENERATES_NOTHING.search(re.split("[/:]", path.rstrip("/"))[-1].lower())


def beside(work: Callable[[], T]) -> T | None:
    """Capture's work on a reply. None if it can make nothing of it: the row says so, and the loop
    gets the reply all the same."""
    try:
        return work()
    except Exception:
        log.debug("a reply is not what its format expects", exc_info=True)
        return None


@frozen
class ModelRequest:
    """A request as the upstream gets it. extra: the fields of its reply that are there only because
    we asked for more than the loop did. added: the fields by which we did. parser: reads
    its reply."""

    body: bytes
    format: ReplyFormat
    parser: PromptParser
    extra: frozenset[str] = frozenset()
    added: frozenset[str] = frozenset()

    def stripped(self, reply: bytes, data: Any, first: Any = None) -> bytes:
        """A reply, or what an event says, without these fields, and spelled as its server spells
        JSON; as it came if it has none; empty if it came only for them. data: the reply as JSON.
        first: what the first event of its stream said."""
        less = beside(partial(self._stripped, reply, data, first)) if self.extra else None
        return reply if less is None else less

    def _stripped(self, reply: bytes, data: Any, first: Any) -> bytes:
        less = _copied(data, self.format.brought)
        self.format.strip(less, self.extra, first or less)
        if less is data or less == data:
            return reply
        if first and not less:
            return b""
        separators = None if _SPACED.match(reply) else (",", ":")
        is_ascii = reply.isascii()
        text = self.parser.dumps(less, separators=separators, ensure_ascii=is_ascii)
        is_utf8 = is_ascii or decodable(reply) == reply
        return text.encode(errors="backslashreplace" if is_utf8 else "surrogateescape")


def _copied(value: Any, shared: Container[object]) -> Any:
    """Copy a JSON value, but for the values of the `shared` keys."""
    if not isinstance(value, (dict, list)):
        return value
    copy = value.copy()
    for place, member in value.items() if isinstance(value, dict) else enumerate(value):
        if isinstance(member, (dict, list)) and place not in shared:
            copy[place] = _copied(member, shared)
    return copy


def decodable(said: bytes) -> bytes:
    """For `json_of`: a token may be half a character, and some servers write it as it is."""
    if said.isascii():
        return said
    return said.decode(errors="surrogateescape").encode(errors="surrogatepass")


def asked_for(request: LoopRequest, wanted: Mapping[str, Any]) -> ModelRequest:
    """The request with what is wanted of it. As it came if that adds nothing, or if it is no JSON
    object."""
    known, options = request.format, request.options
    unchanged = ModelRequest(request.body, known, request.parser)
    if options is None:
        return unchanged
    own, more = frozenset(_asks_in(options)), _merged(options, wanted)
    if not (added := frozenset(_asks_in(more)) - own):
        return unchanged
    brought = known.brought.items()
    extra = frozenset(name for name, asks in brought if asks & added and not asks & own)
    names = frozenset(name for ask in added for name in ask.split(":"))
    changed = {name: value for name, value in more.items() if value is not options.get(name)}
    return ModelRequest(request.body_with(changed), known, request.parser, extra, names)


def _merged(own: Any, wanted: Any) -> Any:
    """What the loop has set stays, even if it is wrong. No object is made: TGI samples without
    `parameters`, and is greedy with them."""
    if isinstance(wanted, dict):
        if not isinstance(own, dict):
            return own
        more = {name: _merged(own.get(name), value) for name, value in wanted.items()}
        return own | {name: value for name, value in more.items() if _is_set(value)}
    if isinstance(wanted, list) and isinstance(own, list):
        return [*own, *(item for item in wanted if item not in own)]
    return own if _is_set(own) else wanted


def _asks_in(request: Mapping[str, Any]) -> Iterator[str]:
    """Names of what is asked for, and `name:item` for those of lists and objects."""
    for name, value in request.items():
        if isinstance(value, list):
            yield from (f"{name}:{item}" for item in value if isinstance(item, str))
        elif isinstance(value, dict):
            yield from (f"{name}:{item}" for item in value if _is_set(value[item]))
        elif _is_set(value):
            yield name


def _is_set(value: Any) -> bool:
    return value is not None and value is not False
