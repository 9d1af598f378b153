"""What a rollout's call asks of a session, and the answer that goes back."""

from __future__ import annotations

from typing import Any

from attrs import evolve, frozen
from starlette.requests import Request
from starlette.responses import Response

from quiesce.participants.gym.protocol import recovery, wire
from quiesce.participants.gym.protocol.reply import Reply, body_digest
from quiesce.participants.gym.servers.http.asgi import encoded
from quiesce.participants.gym.servers.http.caller import number_in
from quiesce.participants.gym.servers.resource.sessions import Session


@frozen
class Asking:
    """revision, chain: of the session that it is meant for; None and "" where it does not say."""

    request_id: str
    digest: str
    revision: int | None
    chain: str

    @classmethod
    def of(cls, request: Request, body: bytes) -> Asking:
        headers, scope = request.headers, request.scope
        where = f"{request.method} {scope['path']}?".encode() + scope["query_string"]
        return cls(
            headers.get(wire.REQUEST, ""),
            body_digest(where + b"\n" + body),
            number_in(headers, wire.EXPECT_REVISION),
            headers.get(recovery.EXPECT_CHAIN, ""),
        )

    def on(self, session: Session) -> Asking:
        return Asking(self.request_id, self.digest, session.revision, session.chain)

    def __str__(self) -> str:
        return f"{self.digest} {self.revision} {self.chain}"


def named_apart(request: Request, rollout_id: str, session: Session, life: int) -> dict[str, Any]:
    """Its scope, with a name for the rollout that no other history or life of it has had."""
    name = f"{rollout_id}.{session.log.name}" + f".{life}" * bool(life)
    name += f".r{session.rewind}" * bool(session.rewind)
    marked = wire.ROLLOUT.encode()
    headers = [pair for pair in request.scope["headers"] if pair[0] != marked]
    return {**request.scope, "headers": [*headers, (marked, name.encode())]}


def at_revision(reply: Reply, revision: int) -> Reply:
    headers = (pair for pair in reply.headers if pair[0] not in ("content-length", wire.REVISION))
    return evolve(reply, headers=(*headers, (wire.REVISION, str(revision))))


def answer_of(reply: Reply) -> Response:
    response = Response(reply.body, reply.status)
    response.raw_headers += encoded(reply.headers)
    return response
