"""Orders a job's saves around its trainer's checkpoints."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

from quiesce._engine.engine import Engine
from quiesce.fsm.ports.outcome import SaveOutcome
from quiesce.fsm.running.locks import OperationLock


class Checkpoints:
    """Lets one checkpoint be written at a time, and takes a snapshot after each (S8).

    The job's last save waits for a checkpoint, so that the checkpoint gets its snapshot. Other
    saves wait only until the trainer asks for a later step, whose work would otherwise be at risk
    for as long as the checkpoint takes.

    Attributes:
        requested_step: The last step that the trainer has asked for.
    """

    def __init__(self, engine: Engine) -> None:
        self.requested_step = 0
        self._engine = engine
        self._turn = OperationLock()
        # It keeps a save from queueing for the engine's lock just as a checkpoint takes that.
        self._starting = asyncio.Lock()

    async def save_step(self) -> SaveOutcome:
        """Save a finished step, without waiting for an earlier step's checkpoint."""
        async with self._starting:
            return await self._engine._save_in_turn()

    @contextlib.asynccontextmanager
    async def writing(
        self, step: int, commit: Callable[[], Awaitable[None]], *, saves_first: bool
    ) -> AsyncIterator[list[SaveOutcome]]:
        """Let the block write a checkpoint. The yielded list gets the outcome of its snapshot.

        `commit` runs after the block, and no save comes between it and that snapshot.
        """
        engine = self._engine
        engine._holds.refuse_inside("exclusive")
        async with self._turn.take("exclusive"), contextlib.AsyncExitStack() as stack:
            async with self._starting:
                if saves_first:
                    await engine._save_in_turn()
                outcomes = await stack.enter_async_context(engine.exclusive("checkpoint"))
            async with engine._admitting_saves(lambda: self.requested_step > step):
                yield outcomes
            await commit()
