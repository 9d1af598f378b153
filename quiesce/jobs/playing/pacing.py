"""Starts a burst of rollouts as fast as their servers absorb it, and no faster.

An event loop serves everything that is ready in turn. Behind thousands of new rollouts, a health
check or a step of a save would wait for so long that the server would seem to be down.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

BATCH = 32


class Pacer:
    """Admits the runs of one agent server in their order, in batches."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._admitted = 0

    async def admit(self, until_absorbed: Callable[[], Awaitable[None]]) -> None:
        """Wait for a place in a batch. `until_absorbed` is awaited after each full one."""
        async with self._lock:
            if self._admitted == BATCH:
                await until_absorbed()
                self._admitted = 0
            self._admitted += 1
