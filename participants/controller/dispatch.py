"""The gate that controls sending to servers, and a notifier for changes of controller state."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


class ChangeNotifier:
    """Wakes all tasks that wait for a change.

    Call `heard()` before checking the state, and wait on its event afterwards. That way no
    notification in between is lost.
    """

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def heard(self) -> asyncio.Event:
        """Return the event that the next `ring` sets."""
        return self._event

    def ring(self) -> None:
        """Wake all tasks that are waiting for a change."""
        event, self._event = self._event, asyncio.Event()
        event.set()


class DispatchGate:
    """Controls whether work may be sent. An open gate can still exclude some servers.

    Waiting on it holds no resource, so a wait can be cancelled safely.
    """

    def __init__(self) -> None:
        self._bell = ChangeNotifier()
        self.closed = True
        self._unavailable: frozenset[str] = frozenset()

    def close(self) -> None:
        """Stop work from being sent to any server."""
        self.closed = True
        self._bell.ring()

    def open(self, unavailable: frozenset[str] = frozenset()) -> None:
        """Allow work to be sent to all servers except those named in `unavailable`."""
        self.closed, self._unavailable = False, unavailable
        self._bell.ring()

    @property
    def excluded(self) -> frozenset[str]:
        """The servers that get no work although the gate is open."""
        return frozenset() if self.closed else self._unavailable

    async def until_excluding(self) -> None:
        """Wait until the gate is open and excludes at least one server."""
        while not self.excluded:
            await self._bell.heard().wait()

    def admit(self, server: str) -> None:
        """Stop excluding this server."""
        if server in self._unavailable:
            self._unavailable -= {server}
            self._bell.ring()

    def lets(self, server: str) -> bool:
        """Return whether work may be sent to this server now."""
        return not self.closed and server not in self._unavailable

    async def passed(self, *servers: str) -> str:
        """Wait until work may be sent to one of these servers, and return the first such server.

        The result holds only at the moment of return, so send immediately.
        """
        while not (let := [server for server in servers if self.lets(server)]):
            await self._bell.heard().wait()
        return let[0]

    async def opened(self) -> None:
        """Wait until the gate is open."""
        while self.closed:
            await self._bell.heard().wait()

    async def while_open(self, work: Coroutine[Any, Any, object]) -> None:
        """Run `work`, but cancel it when dispatch stops, because Gym must not change then (S4)."""
        working, stopped = asyncio.create_task(work), asyncio.create_task(self.stopped())
        try:
            await asyncio.wait({working, stopped}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            working.cancel()
            stopped.cancel()
            await asyncio.gather(working, stopped, return_exceptions=True)

    async def stopped(self) -> None:
        """Wait until the gate is closed."""
        while not self.closed:
            await self._bell.heard().wait()
