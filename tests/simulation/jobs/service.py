"""A tool server outside the job, whose sessions survive its crashes unless they expire."""

from __future__ import annotations

import asyncio
import math

from attrs import define, field
from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from tests.simulation.story import Story, now_s


@define
class Call:
    """A command that a session has executed."""

    command: dict
    began_s: float
    ended_s: float = math.inf


@define
class Session:
    """One session, which remains on record after it has ended.

    Attributes:
        caller: The rollout that has opened it, such as "task3.1".
    """

    caller: str
    opened_s: float
    history: list = field(factory=list)
    calls: list[Call] = field(factory=list)
    has_expired: bool = False
    is_closed: bool = False


class Service:
    """Finds a session by the id in a request, or else by the rollout header.

    Like the middleware of a web API, it answers a repeated `Idempotency-Key` before it looks for
    the session.
    """

    def __init__(self, story: Story, respond) -> None:
        self._story = story
        self._respond = respond
        self._by_key: dict[str, asyncio.Task[Response]] = {}
        self.sessions: dict[str, Session] = {}
        self.app = Starlette(routes=[Route("/{verb}", self._serve, methods=["POST"])])

    def expire(self) -> None:
        for session in self.sessions.values():
            session.has_expired = True

    async def _serve(self, request) -> Response:
        verb = request.path_params["verb"]
        body = await request.json()
        key = request.headers.get("idempotency-key")
        if key in self._by_key:
            return await asyncio.shield(self._by_key[key])
        name = request.query_params.get("session") or request.headers.get("x-quiesce-rollout")
        self._story.tell(f"the service gets {verb} for {name}: {body}")
        if verb == "open":
            self.sessions.setdefault(name, Session(body["caller"], now_s()))
        session = self.sessions.get(name)
        if session is None or session.has_expired or session.is_closed:
            return JSONResponse("No such session.", 404)
        if verb != "execute":
            session.is_closed = verb == "close"
            return JSONResponse("ok")
        execution = asyncio.create_task(self._execute(session, body))
        if key:
            self._by_key[key] = execution
        return await asyncio.shield(execution)

    async def _execute(self, session: Session, command: dict) -> Response:
        session.calls.append(call := Call(command, now_s()))
        response = await self._respond(session.history, command)
        call.ended_s = now_s()
        return response
