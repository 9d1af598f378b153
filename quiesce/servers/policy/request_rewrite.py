"""Adds capture fields to a model request, and strips the extra data from its reply."""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Mapping
from functools import partial
from typing import Any

from attrs import frozen

from quiesce.models.apis.api import ModelApi
from quiesce.participants.gym.client.plain_http import Pieces
from quiesce.servers.policy.loop_request import LoopRequest
from quiesce.servers.policy.prompt_ids import PromptParser
from quiesce.util.logs import logger

log = logger("quiesce.gym.policy")

_SPACED = re.compile(rb"[^:]*: ")


def best_effort[T](work: Callable[[], T]) -> T | None:
    """Run one step of token capture, and return None if it raises.

    An unexpected reply must still reach the agent loop. Its row then lists what is missing.
    """
    try:
        return work()
    except Exception:
        log.debug("Could not capture tokens from a reply in an unexpected format.", exc_info=True)
        return None


@frozen
class ModelRequest:
    """A request as it is sent to the model server.

    Attributes:
        parser: Parses the reply.
        extra: The reply fields that are present only because of the added capture fields.
        added: The capture fields that were added to the agent loop's request.
    """

    body: Pieces
    format: ModelApi
    parser: PromptParser
    extra: frozenset[str] = frozenset()
    added: frozenset[str] = frozenset()

    def stripped(self, reply: bytes, data: Any, first: Any = None) -> bytes:
        """Return a reply or event without the token data that only quiesce had requested.

        The result keeps the server's JSON style. It is `reply` itself if there is nothing to strip,
        and empty for an event that was sent only for that data.

        Args:
            data: `reply`, parsed.
            first: The parsed first event of the stream.
        """
        stripped = best_effort(partial(self._stripped, reply, data, first)) if self.extra else None
        return reply if stripped is None else stripped

    def _stripped(self, reply: bytes, data: Any, first: Any) -> bytes:
        """Re-encode `reply` without the token data that only quiesce had requested.

        `data` is `reply` parsed, and `first` a stream's first event. An unexpected reply may raise.
        """
        stripped = _copied(data, self.format.brought)
        self.format.strip(stripped, self.extra, first or stripped)
        if stripped is data or stripped == data:
            return reply
        if first and not stripped:
            return b""
        separators = None if _SPACED.match(reply) else (",", ":")
        is_ascii = reply.isascii()
        text = self.parser.dumps(stripped, separators=separators, ensure_ascii=is_ascii)
        is_utf8 = is_ascii or decodable(reply) == reply
        return text.encode(errors="backslashreplace" if is_utf8 else "surrogateescape")


def _copied(value: Any, shared: Container[object]) -> Any:
    """Deep-copy a JSON value, except for the values of the `shared` keys."""
    if not isinstance(value, (dict, list)):
        return value
    copy = value.copy()
    for place, member in value.items() if isinstance(value, dict) else enumerate(value):
        if isinstance(member, (dict, list)) and place not in shared:
            copy[place] = _copied(member, shared)
    return copy


def decodable(text: bytes) -> bytes:
    """Escape invalid UTF-8, so that `json_of` can parse it.

    A token may be half of a character, and some servers write its raw bytes.
    """
    if text.isascii():
        return text
    return text.decode(errors="surrogateescape").encode(errors="surrogatepass")


def with_capture_fields(request: LoopRequest, wanted: Mapping[str, Any]) -> ModelRequest:
    """Add the `wanted` fields, which ask the model server for token ids and logprobs.

    The returned request's body is unchanged if they add nothing, or if it is not a JSON object.
    """
    api, options = request.format, request.options
    unchanged = ModelRequest([request.body], api, request.parser)
    if options is None:
        return unchanged
    own = _set_fields(options)
    more = _merged(options, wanted)
    if not (added := _set_fields(more) - own):
        return unchanged
    extra = {name for name, causes in api.brought.items() if causes & added and not causes & own}
    names = frozenset(":".join(added).split(":"))
    changed = {name: value for name, value in more.items() if value is not options.get(name)}
    return ModelRequest(request.body_with(changed), api, request.parser, frozenset(extra), names)


def _merged(own: Any, wanted: Any) -> Any:
    """Merge the request fields `wanted` into the agent's `own`, whose values take precedence.

    Even an invalid value is kept. A nested object that the agent omitted is never added: adding
    `parameters` would switch Hugging Face's TGI server from sampling to greedy decoding.
    """
    if isinstance(wanted, dict):
        if not isinstance(own, dict):
            return own
        more = {name: _merged(own.get(name), value) for name, value in wanted.items()}
        return own | {name: value for name, value in more.items() if _is_set(value)}
    if isinstance(wanted, list) and isinstance(own, list):
        return [*own, *(item for item in wanted if item not in own)]
    return own if _is_set(own) else wanted


def _set_fields(request: Mapping[str, Any]) -> set[str]:
    """Return the names of the options that a request turns on.

    For example, `{"stream": True, "include": ["usage"]}` gives `stream` and `include:usage`.
    """
    names = set()
    for name, value in request.items():
        if isinstance(value, list):
            names |= {f"{name}:{item}" for item in value if isinstance(item, str)}
        elif isinstance(value, dict):
            names |= {f"{name}:{item}" for item in value if _is_set(value[item])}
        elif _is_set(value):
            names.add(name)
    return names


def _is_set(value: Any) -> bool:
    """Return whether a request field's value is anything but None or False."""
    return value is not None and value is not False
