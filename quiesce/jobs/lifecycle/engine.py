"""The engine of a job, which orders saves around the trainer's checkpoints."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any

from quiesce.engine.engine import Engine
from quiesce.engine.failures import HARMLESS_SKIPS
from quiesce.fsm.ports.config import AUTO, EngineConfig
from quiesce.fsm.ports.outcome import (
    Aborted,
    Restored,
    Saved,
    SaveOutcome,
    Skip,
    Skipped,
    SkipReason,
    Unresolved,
)
from quiesce.fsm.ports.participant import Outcome
from quiesce.fsm.running.locks import OperationLock
from quiesce.fsm.running.operation import Operation
from quiesce.fsm.running.timing import DISK_RETRY_S
from quiesce.jobs.lifecycle.gym import JobGym
from quiesce.monitoring.forecast import Forecast
from quiesce.participants.data_plane.log_participant import LogPart

FIRST_CHECK_S = 1.0  # The wait then doubles, so that a short trial has a status too.
CHECK_EVERY_S = 30.0  # how often a job that needs no save renews its status and its forecast
SHORT_LEASE_S = 20.0  # A shorter one would cut the time that blocked servers get (L17).


class JobEngine(Engine):
    """Lets one checkpoint be written at a time, and takes a snapshot after each (S8).

    The job's last save waits for a checkpoint, so that the checkpoint gets its snapshot. Other
    saves wait only until the trainer asks for a later step, whose work would otherwise be at risk
    for as long as the checkpoint takes.

    Args:
        logs_all_work: Whether a snapshot has nothing that the log lacks. Saves then come by
            themselves only when the log needs one.

    Attributes:
        requested_step: The last step that the trainer has asked for.
    """

    _saves_off_warning = (
        "Periodic saves are off, so the log grows until the next checkpoint, and a crash loses "
        "what the log lacks, such as shared state. Leave out snapshot_attempt_interval_s to turn "
        "them on."
    )

    def __init__(
        self,
        *arguments: Any,
        gym: JobGym,
        rows: LogPart,
        logs_all_work: bool,
        **options: Any,
    ) -> None:
        super().__init__(*arguments, **options)
        self._gym = gym
        self._rows = rows
        self._logs_all_work = logs_all_work
        self.listen(self._note_outcome)
        self.requested_step = 0
        self._checkpoint_step: int | None = None  # of the checkpoint that is being written
        self._turn = OperationLock()
        self._was_brief = False  # whether the last periodic save has held the rollouts briefly
        # It keeps a save from queueing for the engine's lock just as a checkpoint takes that.
        self._starting = asyncio.Lock()

    def costs(self) -> dict[str, float]:
        """Return what crashes and outages have cost, and what a crash would cost now."""
        accounts = self._watch.accounts
        return accounts.costs.totals() | accounts.forecast.totals()

    async def save_in_turn(self) -> SaveOutcome:
        """Wait for other operations, except an earlier step's checkpoint, and save."""
        self._holds.refuse_inside("exclusive")
        async with self._holds.lock if self._is_past_checkpoint else self._both_locks("exclusive"):
            return await self._observed(self._attempt("resume"))

    async def save_step(self) -> None:
        """Save what the log lacks of a finished step, as the trainer may next block the timer.

        That is done even if an earlier step's checkpoint is just beginning.
        """
        if self._rows.plane.tail.needs_snapshot.is_set() or not self._logs_all_work:
            async with self._starting:
                await self.save_in_turn()

    @contextlib.asynccontextmanager
    async def checkpointing(
        self, step: int, commit: Callable[[], Awaitable[None]], *, saves_first: bool
    ) -> AsyncIterator[list[SaveOutcome]]:
        """Let the block write a checkpoint. The yielded list gets the outcome of its snapshot.

        `commit` runs after the block, and no other save comes between it and that snapshot.
        """
        self._holds.refuse_inside("exclusive")
        async with self._turn.take("exclusive"), contextlib.AsyncExitStack() as stack:
            async with self._starting:
                if saves_first:
                    await self.save_in_turn()
                outcomes = await stack.enter_async_context(self.exclusive("checkpoint"))
            self._checkpoint_step = step
            try:
                yield outcomes
            finally:
                self._checkpoint_step = None
            if self.requested_step > step:
                async with self._holds.lock:  # Wait for a save that began during the block.
                    pass
            await commit()

    async def save_in_commit(self) -> SaveOutcome:
        """Save from within the `commit` of `checkpointing`, which keeps other saves out."""
        async with self._holds.lock:
            return await self._observed(self._attempt("resume"))

    @property
    def _is_past_checkpoint(self) -> bool:
        return self._checkpoint_step is not None and self.requested_step > self._checkpoint_step

    def _note_outcome(self, outcome: Outcome) -> None:
        """Ask for a snapshot if the log's tail may not continue the newest one (F14.2)."""
        is_harmless = isinstance(outcome, Skipped) and outcome.reason in HARMLESS_SKIPS
        if isinstance(outcome, Restored | Skipped | Aborted | Unresolved) and not is_harmless:
            self._rows.plane.tail.needs_snapshot.set()

    def _timers(self) -> list[Coroutine[Any, Any, None]]:
        if self._logs_all_work and self.config.snapshot_attempt_interval_s == AUTO:
            return [self._save_when_log_needs_it()]
        return super()._timers()

    async def _save_when_log_needs_it(self) -> None:
        self._timer_task = asyncio.current_task()
        needs_snapshot = self._rows.plane.tail.needs_snapshot
        wait_s = FIRST_CHECK_S
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(wait_s, self.config.max_backoff_s)):
                    await needs_snapshot.wait()
            wait_s = min(2 * wait_s, CHECK_EVERY_S)
            if not needs_snapshot.is_set():
                self._watch.ended(await self._check_log())
            elif not isinstance(await self._save_when_due(), Saved):
                self._failures.check()
                await asyncio.sleep(DISK_RETRY_S)

    async def _check_log(self) -> Skipped:
        """Renew the forecast, and return whether the log makes a save needless or impossible."""
        try:
            await self._rows.check_health()
        except Skip as skip:
            return Skipped(skip.reason, skip.detail)
        self._watch.accounts.set_forecast(Forecast.of({"gym": await self._gym.forecast()}))
        return Skipped(SkipReason.LOGGED)

    async def _save_when_due(self) -> SaveOutcome:
        save = self.save_in_turn if self._is_past_checkpoint else super()._save_when_due
        outcome = await save()
        if not isinstance(outcome, Skipped):
            self._was_brief = isinstance(outcome, Saved) and outcome.pause_s < SHORT_LEASE_S / 4
        return outcome

    def _operation(self, kind: str) -> Operation:
        """Limit how long rollouts wait for a trainer that blocks in a periodic save."""
        operation = super()._operation(kind)
        is_raised = operation.lease_s > EngineConfig().lease_s
        if self._was_brief and self._is_periodic() and not is_raised:
            operation.lease_s = min(operation.lease_s, SHORT_LEASE_S)
        return operation
