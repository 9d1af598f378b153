"""The resource server in a fork of `check_sessions`, without an HTTP port or snapshot files."""

from __future__ import annotations

import asyncio
import pickle
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, cast

import httpx

from quiesce.checks.forks import CheckFailed
from quiesce.checks.in_process import build_scope, started
from quiesce.checks.steady_requests import MakeResource, deterministic
from quiesce.participants.gym.protocol import wire
from quiesce.replay.patches import clocks
from quiesce.servers.hold.part import KeyedRecords
from quiesce.servers.http.asgi import call_buffered
from quiesce.util.reply import Reply

TOKEN = "of-a-check"
POLL_S = 0.01


class ServedTool:
    """The operations that the test calls in a fork."""

    def __init__(self, root: Path, pickled: bytes) -> None:
        self._root = root
        self._make: MakeResource = pickle.loads(pickled)
        self._revision = 0
        self._lifespan = AsyncExitStack()  # It never ends, because the fork is killed.
        clocks.install()

    async def start(self) -> None:
        self._server = deterministic(self._make)(self._root, TOKEN)
        self._state = await self._lifespan.enter_async_context(started(self._server.app))

    def mode(self) -> str:
        return self._server.mode

    async def send(self, request: httpx.Request) -> Reply:
        """Pass an HTTP request directly to the server's app, and return the whole response."""
        scope = build_scope(request) | {"state": dict(self._state)}
        reply, _ = await call_buffered(self._server.app, scope, request.content)
        self._revision = int(dict(reply.headers).get(wire.REVISION, self._revision))
        return reply

    async def export(self) -> list[Any]:
        """Return the sessions' snapshot records, or fail the check if one cannot be saved."""
        # An async codec exports in the background.
        while (records := self._records()) and records[-1]["revision"] < self._revision:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        return records

    def _records(self) -> list[Any]:
        done = self._server.export(None)  # type: ignore[arg-type]  # the argument is unused
        if done.report.restarts:
            raise CheckFailed(f"the session is not saved: {done.report.restarts[0].reason}")
        written: list[Any] = cast("KeyedRecords", done.records["sessions"]).read()
        return written

    async def restore(self, records: list[Any]) -> None:
        """Load session records from `export` into the server, as a restore would."""
        self._server.stage(self._server.check(lambda _: iter(records)))
        self._server.activate(1)
