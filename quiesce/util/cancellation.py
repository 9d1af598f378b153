"""Interrupts all waits for one server at once, for example because it was declared lost."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class CallCanceller:
    """Tracks the calls in flight to each server, so that they can be timed out on demand."""

    def __init__(self) -> None:
        self._limits = defaultdict[str, dict[asyncio.Timeout, None]](dict)  # oldest first

    @property
    def any_in_flight(self) -> bool:
        """Whether any call is in flight."""
        return any(self._limits.values())

    def servers_in_flight(self) -> set[str]:
        """Return the servers to which calls are in flight."""
        return {server for server, limits in self._limits.items() if limits}

    @asynccontextmanager
    async def calling(self, server: str) -> AsyncIterator[None]:
        """Run the block as a call to `server`. After `interrupt`, it raises TimeoutError."""
        async with asyncio.timeout(None) as limit:
            self._limits[server][limit] = None
            try:
                yield
            finally:
                self._limits[server].pop(limit, None)

    def interrupt_all(self) -> None:
        """Interrupt the calls in flight to every server."""
        for server in list(self._limits):
            self.interrupt(server)

    def interrupt(self, server: str) -> None:
        """Make every call in flight to this server raise TimeoutError."""
        for limit in self._limits.pop(server, ()):
            limit.reschedule(0.0)
