"""The dispatch gate, and the bell that wakes whoever waits for a change of the bookkeeping."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


class Bell:
    """Take `heard()` before you look, wait for it after: no ring is lost in between."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def heard(self) -> asyncio.Event:
        return self._event

    def ring(self) -> None:
        event, self._event = self._event, asyncio.Event()
        event.set()


class DispatchGate:
    """Closed, or open but for some servers. Waiting holds nothing, so it may be cancelled."""

    def __init__(self) -> None:
        self._bell = Bell()
        self.closed = True
        self._unavailable: frozenset[str] = frozenset()

    def close(self) -> None:
        self.closed = True
        self._bell.ring()

    def open(self, unavailable: frozenset[str] = frozenset()) -> None:
        self.closed, self._unavailable = False, unavailable
        self._bell.ring()

    @property
    def excluded(self) -> frozenset[str]:
        """The servers that get no work although the gate is open."""
        return frozenset() if self.closed else self._unavailable

    async def until_excluding(self) -> None:
        while not self.excluded:
            await self._bell.heard().wait()

    def admit(self, server: str) -> None:
        if server in self._unavailable:
            self._unavailable -= {server}
            self._bell.ring()

    def lets(self, server: str) -> bool:
        return not self.closed and server not in self._unavailable

    async def passed(self, *servers: str) -> str:
        """Until work may be sent to one of these servers: the first that it may be sent to. True at
        the moment it returns: send at once."""
        while not (let := [server for server in servers if self.lets(server)]):
            await self._bell.heard().wait()
        return let[0]

    async def opened(self) -> None:
        while self.closed:
            await self._bell.heard().wait()

    async def while_open(self, work: Coroutine[Any, Any, object]) -> None:
        """Do this work, but cancel it when dispatch stops: nothing may move on Gym then (S4)."""
        working, stopped = asyncio.create_task(work), asyncio.create_task(self.stopped())
        try:
            await asyncio.wait({working, stopped}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            working.cancel()
            stopped.cancel()
            await asyncio.gather(working, stopped, return_exceptions=True)

    async def stopped(self) -> None:
        while not self.closed:
            await self._bell.heard().wait()
