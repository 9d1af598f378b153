"""Helpers for a rollout's request to a resource server, and for the response to it."""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from typing import Any

from attrs import frozen
from starlette.responses import Response

from quiesce.participants.gym.protocol import recovery, wire
from quiesce.participants.gym.protocol.reply import Reply, body_digest
from quiesce.participants.gym.servers.http.asgi import encoded
from quiesce.participants.gym.servers.http.caller import number_in
from quiesce.participants.gym.servers.resource.sessions import Session


@frozen
class ToolRequest:
    """A rollout's request. Its headers are a dict, because each call looks up a dozen of them."""

    scope: MutableMapping[str, Any]
    headers: dict[str, str]
    body: bytes


def headers_in(scope: Mapping[str, Any]) -> dict[str, str]:
    """Return the first value of each header."""
    pairs = reversed(list(scope["headers"]))
    return {name.decode("latin-1"): value.decode("latin-1") for name, value in pairs}


@frozen
class RequestIdentity:
    """Identifies a request, and the session state that it expects.

    Attributes:
        digest: The digest of the method, path, query and body.
        revision: The expected revision of the session, or None if the request names none.
        chain: The expected chain digest of the session, or "" if the request names none.
    """

    request_id: str
    digest: str
    revision: int | None
    chain: str

    @classmethod
    def of(cls, request: ToolRequest) -> RequestIdentity:
        """Hash the request, and read its id and expected session state from its headers."""
        headers, scope, body = request.headers, request.scope, request.body
        where = f"{scope['method']} {scope['path']}?".encode() + scope["query_string"]
        return cls(
            headers.get(wire.REQUEST, ""),
            body_digest(where + b"\n" + body),
            number_in(headers, wire.EXPECT_REVISION),
            headers.get(recovery.EXPECT_CHAIN, ""),
        )

    def on(self, session: Session) -> RequestIdentity:
        """Return a copy with the session's current revision and chain."""
        return RequestIdentity(self.request_id, self.digest, session.revision, session.chain)

    def __str__(self) -> str:
        return f"{self.digest} {self.revision} {self.chain}"


def named_apart(
    request: ToolRequest, rollout_id: str, session: Session, life: int
) -> dict[str, Any]:
    """Return the ASGI scope, with a rollout header that is unique to this session.

    The name changes with each history of the rollout, each restore (`life`) and each rewind.
    """
    name = f"{rollout_id}.{session.log.name}" + f".{life}" * bool(life)
    name += f".r{session.rewind}" * bool(session.rewind)
    marked = wire.ROLLOUT.encode()
    headers = [pair for pair in request.scope["headers"] if pair[0] != marked]
    return {**request.scope, "headers": [*headers, (marked, name.encode())]}


def at_revision(reply: Reply, revision: int) -> Reply:
    """Return the reply with this session revision in a header, and without Content-Length."""
    headers = [pair for pair in reply.headers if pair[0] not in ("content-length", wire.REVISION)]
    return Reply(reply.status, (*headers, (wire.REVISION, str(revision))), reply.body)


def answer_of(reply: Reply) -> Response:
    """Convert a stored reply to an ASGI response with the same status, headers and body."""
    response = Response(reply.body, reply.status)
    response.raw_headers += encoded(reply.headers)
    return response
