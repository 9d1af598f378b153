"""Orders a job's saves around its trainer's checkpoints."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

from quiesce._engine.engine import Engine
from quiesce.fsm.ports.outcome import SaveOutcome
from quiesce.fsm.running.locks import OperationLock


class Checkpoints:
    """Lets one checkpoint be written at a time, and takes a snapshot after each.

    While the trainer waits for its checkpoint, saves wait too, so that a preemption's last snapshot
    belongs to it. Once the trainer has moved on to the next step, saves continue, because that
    step's work would otherwise be at risk for as long as the checkpoint takes.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._turn = OperationLock()
        self._saves_held = contextlib.AsyncExitStack()
        self._waiting_steps = 0

    @contextlib.asynccontextmanager
    async def writing(
        self, before: Callable[[], Awaitable[None]], after: Callable[[], Awaitable[None]]
    ) -> AsyncIterator[list[SaveOutcome]]:
        """Let the block write a checkpoint. The yielded list gets the outcome of its snapshot.

        `before` runs first. `after` runs last, and no save comes between it and that snapshot.
        """
        engine = self._engine
        engine._holds.refuse_inside("exclusive")
        outcomes: list[SaveOutcome] = []
        async with self._turn.take("checkpoint"):
            await before()
            hold = contextlib.AsyncExitStack()
            saved = await hold.enter_async_context(engine.exclusive("checkpoint"))
            self._saves_held = hold
            try:
                if self._waiting_steps:
                    await self._release()
                yield outcomes
            except BaseException:
                await self._release()
                raise
            is_held = self._saves_held is hold
            self._saves_held = contextlib.AsyncExitStack()
            async with hold:
                if not is_held:
                    saved = await hold.enter_async_context(engine.exclusive("checkpoint"))
                await after()
            outcomes += saved

    @contextlib.asynccontextmanager
    async def next_step(self) -> AsyncIterator[None]:
        """Let saves continue beside a checkpoint, since the trainer waits for a step instead."""
        self._waiting_steps += 1
        try:
            await self._release()
            yield
        finally:
            self._waiting_steps -= 1

    async def _release(self) -> None:
        """Let saves continue. `Engine.exclusive` takes no snapshot if its block has raised."""
        hold = self._saves_held.pop_all()
        self._saves_held = contextlib.AsyncExitStack()
        await hold.__aexit__(InterruptedError, InterruptedError(), None)
