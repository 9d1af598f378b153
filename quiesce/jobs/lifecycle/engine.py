"""The engine of a job, which orders saves around the trainer's checkpoints."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from quiesce.engine.engine import Engine
from quiesce.engine.failures import TRAINER_SKIPS
from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Saved, SaveOutcome, Skipped, SkipReason
from quiesce.fsm.running.locks import OperationLock
from quiesce.fsm.running.operation import Operation
from quiesce.fsm.running.timing import MIN_INTERVAL_S

RARE_SAVE_S = 30.0  # If the log has all work, a snapshot only shortens the next restore.
SHORT_LEASE_S = 20.0  # A shorter one would cut the time that blocked servers get (L17).


class JobEngine(Engine):
    """Lets one checkpoint be written at a time, and takes a snapshot after each (S8).

    The job's last save waits for a checkpoint, so that the checkpoint gets its snapshot. Other
    saves wait only until the trainer asks for a later step, whose work would otherwise be at risk
    for as long as the checkpoint takes.

    Attributes:
        requested_step: The last step that the trainer has asked for.
        logs_all_work: Returns whether a restore gets nothing from a snapshot that the log lacks.
        tail_outgrown: Set while the log needs a snapshot to free its space.
    """

    def __init__(self, *arguments: Any, saves_off_warning: str, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._saves_off_warning = saves_off_warning
        self.requested_step = 0
        self.logs_all_work: Callable[[], Awaitable[bool]] | None = None
        self.tail_outgrown = asyncio.Event()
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

    async def save_step(self) -> SaveOutcome:
        """Save a finished step, even if an earlier step's checkpoint is just beginning."""
        async with self._starting:
            return await self.save_in_turn()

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

    async def _min_interval_s(self, last: SaveOutcome | None, /) -> float:
        """Let saves be rare while they work, if they add nothing to the log."""
        is_idle = isinstance(last, Skipped) and last.reason is SkipReason.NOTHING_CHANGED
        has_worked = is_idle or isinstance(last, Saved)
        if has_worked and self.logs_all_work is not None and await self.logs_all_work():
            return min(RARE_SAVE_S, self.config.max_backoff_s)
        return 0.0

    async def _wait_for_next_save(self, interval_s: float, last: SaveOutcome | None, /) -> None:
        """Save sooner if the log grows fast, because only a snapshot frees its space."""
        is_harmless = isinstance(last, Skipped) and last.reason not in TRAINER_SKIPS
        has_failed = not (last is None or is_harmless or isinstance(last, Saved))
        if has_failed or interval_s <= MIN_INTERVAL_S:
            await asyncio.sleep(interval_s)
            return
        await asyncio.sleep(MIN_INTERVAL_S)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(interval_s - MIN_INTERVAL_S):
                await self.tail_outgrown.wait()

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
