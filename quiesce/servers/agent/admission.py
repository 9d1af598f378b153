"""Lets restored runs catch up one at a time.

Their clocks run meanwhile, so runs that shared the processor would all fall behind their journals.
"""

from __future__ import annotations

import asyncio
import math
from contextvars import Context

from quiesce.servers.agent.runs import LoopRun

QUIET_S = 0.02  # A run that repeats no call for this long waits for something else.
MAX_ALONE_S = 1.0


class CatchUpQueue:
    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._following: asyncio.Task[None] | None = None

    async def admit(self, run: LoopRun) -> None:
        """Return once the run may start. One that skips no time does not have to wait."""
        if MAX_ALONE_S < run.scheduler.catch_up.left_s < math.inf:
            await self._lock.acquire()
            self._following = asyncio.create_task(self._follow(run), context=Context())

    async def _follow(self, run: LoopRun) -> None:
        scheduler = run.scheduler
        end_s = scheduler.loop.real_time() + MAX_ALONE_S
        caught_up = run.caught_up = asyncio.Future[None]()
        calls_made = -1
        try:
            while calls_made < scheduler.calls_made and scheduler.loop.real_time() < end_s:
                calls_made = scheduler.calls_made
                if (await asyncio.wait([caught_up], timeout=QUIET_S))[0]:
                    break
        finally:
            self._lock.release()
