"""Keeps the holds of a pause, a save that stays paused, or a split restore in the background."""

from __future__ import annotations

import asyncio
import logging

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.running.execution import Execution
from quiesce.fsm.tables.save import CANCELLED, HOLD_LOST

log = logger("quiesce.engine")


class BackgroundHold:
    """Continues an `Execution` in a task until it is released, abandoned or lost (S11, R8)."""

    def __init__(self, execution: Execution) -> None:
        self.execution = execution
        self._task = asyncio.ensure_future(self._keep_up())

    @property
    def over(self) -> bool:
        """Whether the background operation has ended."""
        return self._task.done()

    async def let_go(self) -> None:
        """End the waiting step successfully, and wait for the operation to finish.

        A save then releases all participants. The first half of a split restore only stops
        renewing.
        """
        self.execution.performing.let_go.set()
        await asyncio.wait({self._task})
        self._task.result()

    async def let_go_shielded(self) -> bool:
        """Call `let_go`, and wait for the release even if the caller is cancelled.

        The next operation must not overlap with the release (U2).

        Returns:
            Whether the caller was cancelled meanwhile, in which case it must raise
            `CancelledError`.
        """
        cancelled = False
        while not self.over:
            try:
                await self.let_go()
            except asyncio.CancelledError:
                cancelled = True
        return cancelled

    async def leave(self) -> None:
        """Stop without releasing anything, so that the holds end when their leases expire."""
        self.execution.post(CANCELLED)
        await asyncio.wait({self._task})

    async def _keep_up(self) -> None:
        """Run the operation to its end, and log it if a lost hold ended it."""
        execution = self.execution
        await execution.go()
        if any(
            row.event == HOLD_LOST and row.source != row.target for row in execution.machine.fired
        ):
            # For a restore this is normal, because the other process's activation ends the holds.
            level = logging.WARNING if execution.operation.kind == "save" else logging.INFO
            log.log(
                level, "%s is not held any more: %s", execution.operation.label, execution.cause
            )
