"""Logs the effects of tool calls from inside a stock resources server.

The effect log is outside every snapshot (quiesce.demo.effects). Each session stores the token of
its last effect, and returns it in the `info` of the environment's result. The audit can thus walk
back from each result through every effect that led to it.
"""

from __future__ import annotations

import json
from collections.abc import MutableMapping
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from quiesce.demo.effects import EffectLog
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.servers.http import limits
from quiesce.participants.gym.servers.http.asgi import App, body_of, buffered

SEEDS = ("/seed_session", "/reset")
VERDICTS = ("/verify", "/step")
Mark = tuple[int, str]  # (steps so far, token of the last effect)


class Witness:
    """ASGI middleware that logs a stock server's effects. `marks` is keyed by session id."""

    def __init__(self, app: App, log: EffectLog, marks: MutableMapping[str, Mark]) -> None:
        self._app, self._log, self._marks = app, log, marks

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Pass a request to the app, and log its effect if it is a rollout's successful POST."""
        if scope["type"] != "http" or scope["method"] != "POST":
            await self._app(scope, receive, send)
            return
        request = Request(scope, receive)
        reply, _ = await buffered(self._app, scope, await body_of(request, limits.CALL_BYTES))
        content = reply.body
        if wire.ROLLOUT in request.headers and reply.good:
            content = self._witnessed(request, content)
        response = Response(content, reply.status)
        others = [(k, v) for k, v in reply.headers if k != "content-length"]
        response.raw_headers += [(k.encode(), v.encode("latin-1")) for k, v in others]
        await response(scope, receive, send)

    def _witnessed(self, request: Request, content: bytes) -> bytes:
        """Log a call's effect, and return the response body, with audit fields on a verdict."""
        path, session = request.scope["path"], request.scope["session"]["session_id"]
        mark = self._marks.get(session, (0, ""))
        if path != "/verify":
            kind, turn, parent = (
                ("seed", 0, "") if path in SEEDS else ("step", mark[0] + 1, mark[1])
            )
            mark = turn, self._log.record(kind, request.headers, turn, parent)
            self._marks[session] = mark
        if path not in VERDICTS:
            return content
        verdict = json.loads(content)
        info = {**verdict.get("info", {}), "turns": mark[0], "token": mark[1]}
        return json.dumps({**verdict, "info": info}).encode()
