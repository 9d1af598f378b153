"""Gives each request to an environment the same clock and randomness in every run of a test.

Two runs can then differ only because of their state, even if the environment uses random numbers,
ids or times.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.recovery import REBUILD_HEADERS
from quiesce.replay.clock_and_random import ClockAndRandom
from quiesce.replay.context import SESSION
from quiesce.replay.thread_clock import ReadingCount, ThreadClock
from quiesce.servers.http.asgi import App
from quiesce.servers.resource.server import ResourceServer
from quiesce.storage.journal.journal import Beginning, Reads

MakeResource = Callable[[Path, str], ResourceServer]
AT_US, WALL_US = 1_000_000, 1_700_000_000_000_000
STEP_US = 1_000_000  # how far the wall clock advances per request


class DeterministicRequest:
    """A clock and randomness fixed by a request's `number`, for the context variable `SESSION`."""

    def __init__(self, number: int) -> None:
        beginning = Beginning(f"{number:066x}", AT_US, WALL_US + number * STEP_US)
        clock = ThreadClock(beginning, lambda: 0, Reads(), ReadingCount())
        self._clock_and_random = ClockAndRandom(beginning, "check", clock)

    def current_sources(self) -> ClockAndRandom:
        """Return the clock and randomness that the patched `time` and `random` should use."""
        return self._clock_and_random


def deterministic(make: MakeResource) -> MakeResource:
    """Wrap a server factory so that each request's number determines its clock and randomness."""

    def made(root: Path, token: str) -> ResourceServer:
        """Create the server, with its app wrapped to use a fixed clock and randomness."""
        server = make(root, token)
        server.app = _deterministic_app(server.app)  # type: ignore[assignment]
        return server

    return made


def _deterministic_app(app: App) -> App:
    """Wrap an ASGI app so that each request's number determines its clock and randomness."""

    async def seen(scope: Any, receive: Any, send: Any) -> None:
        """Call the app with the clock and randomness fixed by the request's number, if any."""
        request = dict(scope.get("headers", ())).get(wire.REQUEST.encode())
        if request is None or request == REBUILD_HEADERS[wire.REQUEST].encode():
            await app(scope, receive, send)
            return
        token = SESSION.set(DeterministicRequest(int(request.rpartition(b".")[2])))
        try:
            await app(scope, receive, send)
        finally:
            SESSION.reset(token)

    return seen
