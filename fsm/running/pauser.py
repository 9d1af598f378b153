"""Implements `engine.paused`, which runs the trainer's block inside PAUSE (specs/pause.md)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from quiesce.fsm.ports.config import Duration, seconds
from quiesce.fsm.ports.outcome import PauseFailed, Unresponsive
from quiesce.fsm.ports.participant import Generations
from quiesce.fsm.ports.pause_block import inside_pause
from quiesce.fsm.ports.spelling import check_choice
from quiesce.fsm.running import heap, verdict
from quiesce.fsm.running.budget import now_s
from quiesce.fsm.running.drive import Drive
from quiesce.fsm.running.driver import Driver
from quiesce.fsm.running.held import Held
from quiesce.fsm.running.operation import Operation
from quiesce.fsm.running.pause_steps import ActivePause, Pausing, check_why
from quiesce.fsm.tables.pause import HOLDING, PAUSE
from quiesce.fsm.tables.save import CANCELLED

RETRY_PAUSE_S = 3.0


class Pauser(Driver):
    """The part of the engine that holds rollouts without a snapshot."""

    @asynccontextmanager
    async def paused(
        self, why: str, *, generations: Generations = "finish", timeout_s: Duration | None = None
    ) -> AsyncIterator[ActivePause]:
        """Hold all rollouts at turn boundaries while the block runs, as for a weight update.

        It waits for a save in progress, and writes no snapshot. Rollouts resume when the block ends
        in any way, or when their leases expire. A hold that is lost does not interrupt the block;
        check `lost` on the yielded `ActivePause` (U1, U2, U3).

        Args:
            why: A label for logs and status, such as "weights".
            generations: "finish" waits for the model calls in flight. "freeze" pauses the model
                servers in the middle of them (U6).
            timeout_s: How long rollouts may take to stop. The default is `prepare_timeout_s`.

        Raises:
            PauseFailed: Not all participants could be held. The block has not run.
        """
        check_why(why)
        check_choice("generations", generations, Generations)
        left_s = self.config.prepare_timeout_s
        left_s = left_s if timeout_s is None else seconds("timeout_s", timeout_s)
        while True:
            async with self._holds.for_pause(why):
                pausing = Pausing(self._setting, await self._begin_pause(why), why, generations)
                drive, end_s = (
                    Drive(PAUSE, pausing, {"prepare_timeout_s": left_s}),
                    now_s() + left_s,
                )
                try:
                    await self._park(drive, pausing)
                except PauseFailed as failed:
                    left_s = end_s - now_s() - RETRY_PAUSE_S
                    if failed.outcome.cause.code != Unresponsive.CODE or left_s <= 0:
                        raise
                else:
                    held, active = Held(drive), ActivePause(pausing)
                    try:
                        with self._holds.inside(), inside_pause(active.fence):
                            yield active
                    finally:
                        await self._end_pause(held, pausing, active)
                    return
            # The other servers' rollouts run until the silent one responds or is declared lost
            # (U14).
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _begin_pause(self, why: str) -> Operation:
        """Create the pause's operation.

        Raises:
            ValueError: Its release would start rollouts that must stay paused or await a restore.
        """
        await self.open()
        if snapshot := getattr(self.store, "unrestored", None):
            raise ValueError(f"{snapshot} has not been restored: call restore() before paused()")
        await self._make_way()
        operation = self._operation("pause")
        operation.fence = fence = await self.store.fence()
        operation.label = f"pause-{fence.incarnation}-{fence.sequence} ({why})"
        return operation

    async def _park(self, drive: Drive, pausing: Pausing) -> None:
        """Run PAUSE until all rollouts are held, or release them and raise `PauseFailed`."""
        async with self.observer.watching():
            with heap.undisturbed():
                await self._go(drive, HOLDING)
            if not drive.machine.over and not drive.cancelled:
                return
            drive.post(CANCELLED)  # in case the cancellation arrived just as the drain ended
            await drive.go()
            outcome = verdict.of_failed_pause(
                drive, pausing, self._leftovers.released(pausing.releasing)
            )
        self.observer.ended(outcome)
        raise PauseFailed(outcome)

    async def _end_pause(self, held: Held, pausing: Pausing, active: ActivePause) -> None:
        with heap.undisturbed():
            cancelled = await held.let_go_shielded()
        async with self.observer.watching():
            unreleased = self._leftovers.released(pausing.releasing)
            active.outcome = verdict.of_pause(held.drive, pausing, unreleased)
        self.observer.ended(active.outcome)
        if cancelled:
            raise asyncio.CancelledError
