"""Finds out whether a session's app has kept to its caller's read timeout.

The response comes only once the app has returned. Without quiesce, the client would have received
its pieces earlier, and each would have restarted the timeout.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import cache

from quiesce.replay.run_clock import RunClock
from quiesce.replay.work_time import EPSILON_S, OpenCall, Work
from quiesce.util.logs import logger

log = logger("quiesce.gym.agent")

QUERY_TIMEOUT_S = 60.0  # An app may block its process between two pieces.
# A call that is open for this long beyond its read timeout draws a warning, or is given up.
LONG_OVERRUN_S = 60.0
MAX_OVERRUN_S = 3600.0


class HiddenProgress:
    """One try of a call with the read timeout `limit_s`. `query` returns its tool's report."""

    def __init__(
        self,
        clock: RunClock,
        call: OpenCall,
        server: str,
        limit_s: float,
        query: Callable[[], Awaitable[Work | None]],
    ) -> None:
        self._clock = clock
        self._call = call
        self._server = server
        self._limit_s = limit_s
        self._query = query
        self._began_s = clock.holds.open.read_s()

    async def meets_limit(self) -> bool:
        """Return whether a call that seems to have timed out has sent something in time."""
        worked_s, silent_s = self._call.estimate
        report = None
        with (
            self._call.held_at(worked_s - silent_s + self._limit_s),
            contextlib.suppress(TimeoutError),
        ):
            async with asyncio.timeout(QUERY_TIMEOUT_S):
                report = await self._query()
        if report is None or not report.worked_s or report.silent_s >= self._limit_s - EPSILON_S:
            return False
        self._call.note_silence(report.silent_s)
        return True

    def gives_up(self) -> bool:
        """Return whether the app seems never to return."""
        overrun_s = self._clock.holds.open.read_s() - self._began_s - self._limit_s
        if overrun_s >= LONG_OVERRUN_S:
            _warn_of_long_call(self._server)
        return overrun_s >= MAX_OVERRUN_S


@cache
def _warn_of_long_call(server: str) -> None:
    log.warning(
        "A call to the tool %s is still open a minute after its read timeout. The agent gets the "
        "response only once the app returns, so make sure that its streams and background tasks "
        "end by themselves.",
        server,
    )
