"""Calls a model server's JSON routes, and encodes the replies that token mode writes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from quiesce.models.apis.sse import event_of
from quiesce.servers.policy.tokens.interface import RouteFailed, Send, Unsupported
from quiesce.util.reply import Reply

JsonObject = dict[str, Any]
CHAT = "/v1/chat/completions"
MESSAGES = "/v1/messages"
RESPONSES = "/v1/responses"


def encode(value: Any) -> bytes:
    try:
        return msgspec.json.encode(value)
    except UnicodeError:
        raise Unsupported("it has text that is not valid Unicode") from None


async def post[T](send: Send, path: str, body: bytes | Mapping[str, Any], kind: type[T]) -> T:
    """Return the route's response as this type. Raises Unsupported for any other response."""
    response = await send(path, body if isinstance(body, bytes) else encode(body))
    if not response.is_success:
        raise RouteFailed(path, response)
    try:
        return msgspec.json.decode(response.content, type=kind)
    except ValueError:
        raise Unsupported(f"POST {path} returned an unknown kind of response") from None


async def tokenize(send: Send, text: str) -> list[int]:
    body = {"prompt": text, "add_special_tokens": False}
    return list((await post(send, "/tokenize", body, JsonObject))["tokens"])


def reject_options(request: Mapping[str, Any], names: Iterable[str]) -> None:
    """Raise Unsupported if the request turns on one of these options."""
    for name in names:
        if request.get(name):
            raise Unsupported(f"it sets {name}")


def without_nulls(fields: Mapping[str, Any]) -> JsonObject:
    return {name: value for name, value in fields.items() if value is not None}


def json_reply(body: JsonObject, status: int = 200) -> Reply:
    return Reply(status, (("content-type", "application/json"),), encode(body))


def stream_reply(events: Iterable[JsonObject | str]) -> Reply:
    headers = (("content-type", "text/event-stream; charset=utf-8"),)
    return Reply(200, headers, b"".join(map(event_of, events)))
