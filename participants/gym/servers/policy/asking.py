"""Asks a model server for more than the loop did, and takes that out of the reply again."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, TypeVar

from attrs import frozen

from quiesce.fsm.ports.logs import logger
from quiesce.participants.gym.protocol.loose_json import json_of
from quiesce.participants.gym.servers.policy.formats.reply_format import ReplyFormat

log = logger("quiesce.gym.policy")

T = TypeVar("T")
# In the last part of a path. An unknown one may generate: a marked row is better than a lost turn.
_GENERATES_NOTHING = re.compile(
    r"(?<![a-z])((de)?tokenize|count_?tokens|input_tokens|token_counter|(en|de)code|render|template"
    r"|(batch)?embed[a-z]*|rerank(ing)?|score|similarity|classify|pooling|moderations|parse"
    r"|health[a-z]*|ping|ready|metrics|version|info|props|show|models|files|conversations"
    r"|abort|cancel|cache|lora|weights|profile|session|sleep|wake)(?![a-z])"
)
_SPACED = re.compile(rb"[^:]*: ")


def generates(scope: Mapping[str, Any]) -> bool:
    """Is it a call that the policy may answer with tokens (W35)?"""
    name = re.split("[/:]", scope["path"].rstrip("/"))[-1].lower()
    return scope["method"] == "POST" and not _GENERATES_NOTHING.search(name)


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
    we asked for more than the loop did. added: the fields by which we did."""

    body: bytes
    format: ReplyFormat
    extra: frozenset[str] = frozenset()
    added: frozenset[str] = frozenset()

    def stripped(self, reply: bytes) -> bytes:
        """A reply, or what an event says, without these fields, and spelled as its server spells
        JSON; as it came if it has none."""
        data = json_of(reply) if self.extra else None
        if data is None:
            return reply
        separators = None if _SPACED.match(reply) else (",", ":")
        written = partial(json.dumps, data, separators=separators, ensure_ascii=reply.isascii())
        before = written()
        beside(partial(self.format.strip, data, self.extra))
        after = written()
        return reply if after == before else after.encode(errors="backslashreplace")


def asked_for(body: bytes, known: ReplyFormat, wanted: Mapping[str, Any]) -> ModelRequest:
    """The request with what is wanted of it. As it came if that adds nothing, or if it is no JSON
    object."""
    request = json_of(body)
    if not isinstance(request, dict):
        return ModelRequest(body, known)
    own = frozenset(_asks_in(request))
    more = {name: value for name, value in wanted.items() if name not in own}
    for name, value in wanted.items():
        if isinstance(value, list):
            had = request.get(name)
            kept = had if isinstance(had, list) else []
            more[name] = [*kept, *(item for item in value if item not in kept)]
    if not (added := frozenset(_asks_in(more)) - own):
        return ModelRequest(body, known)
    brought = known.brought.items()
    extra = frozenset(name for name, asks in brought if asks & added and not asks & own)
    return ModelRequest(json.dumps(request | more).encode(), known, extra, frozenset(more))


def _asks_in(request: Mapping[str, Any]) -> Iterator[str]:
    """Names of what is asked for, and `name:item` for those of lists."""
    for name, value in request.items():
        if isinstance(value, list):
            yield from (f"{name}:{item}" for item in value if isinstance(item, str))
        elif value is not None and value is not False:
            yield name
