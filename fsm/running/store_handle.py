"""Opens and closes an engine's store."""

from __future__ import annotations

import asyncio
from typing import Any

from quiesce.fsm.ports.store import Fence, SavedSnapshot, Store
from quiesce.fsm.running.operation import SLOW_STORE
from quiesce.util.logs import logger
from quiesce.util.shielding import shield

log = logger("quiesce.engine")

WARN_AFTER_S = 10.0


class StoreHandle:
    """Opens a store once, however many callers request it, and closes it.

    Opening runs in its own task. Otherwise a caller that is cancelled halfway could leave the root
    locked by an engine that does not know it holds the lock (F6).
    """

    def __init__(self, store: Store) -> None:
        self.store = store
        self.is_open = False
        self._task: asyncio.Task[Any] | None = None

    async def open(self) -> None:
        """Open the store unless it is open. Opening continues if the caller is cancelled."""
        if not self.is_open:
            if self._task is None:
                self._task = asyncio.ensure_future(self._open())
            await shield(self._task)

    async def take_over(self, fence: Fence, snapshot: str | None) -> SavedSnapshot | None:
        """Open the store to finish another process's restore of `snapshot`. Call `close` first.

        `fence` is that restore's fencing token.
        """

        async def take() -> SavedSnapshot | None:
            try:
                taken = await self.store.take_over(fence, snapshot)
                self.is_open = True
                return taken
            finally:
                self._task = None

        self._task = task = asyncio.ensure_future(take())
        return await shield(task)

    async def close(self) -> None:
        """Wait for any opening in progress, then close the store if it is open."""
        if self._task is not None:
            await asyncio.wait({self._task})
        if self.is_open:
            await self.store.close()
            self.is_open = False

    async def _open(self) -> None:
        """Open the store, and log a warning if that is slow.

        There is no deadline, because nothing is held yet and nothing can proceed without a store.
        """
        loop = asyncio.get_running_loop()
        warning = loop.call_later(
            WARN_AFTER_S, log.warning, "Opening is slow. Still waiting for %s", SLOW_STORE
        )
        try:
            await self.store.open()
            self.is_open = True
        finally:
            warning.cancel()
            self._task = None
