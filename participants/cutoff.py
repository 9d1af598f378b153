"""Ends all waits for one server at once, for example because it was declared lost."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class Cutoff:
    def __init__(self) -> None:
        self._limits = defaultdict[str, dict[asyncio.Timeout, None]](dict)  # oldest first

    @property
    def under_way(self) -> bool:
        return any(self._limits.values())

    def called(self) -> set[str]:
        """Return the servers to which calls are in flight."""
        return {server for server, limits in self._limits.items() if limits}

    @asynccontextmanager
    async def calling(self, server: str) -> AsyncIterator[None]:
        """Raises TimeoutError when `cut` ends the block."""
        async with asyncio.timeout(None) as limit:
            self._limits[server][limit] = None
            try:
                yield
            finally:
                self._limits[server].pop(limit, None)

    def cut_all(self) -> None:
        for server in list(self._limits):
            self.cut(server)

    def cut(self, server: str) -> None:
        for limit in self._limits.pop(server, ()):
            limit.reschedule(0.0)
