"""The state that an agent's code would have to itself in a process of its own."""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import Any

from attrs import define

from quiesce.replay.context import BLOCKED, CURRENT, SCOPE


@define(eq=False)
class Scope:
    """Covers the code of one run, including its threads and steps.

    Attributes:
        run: The run's scheduler.
        server: The agent server that plays it.
        during_pause: For an evaluation, the id of the pause in which it proceeds.
        signals: Its `Signals` on the event loop's thread, once it uses them.
        interruption: An error that its blocking call on that thread has to raise.
        error: Why its rollout fails, whatever the agent returns.
        watch: Its `RunWatch`, if the worker has a supervisor.
    """

    run: Any
    server: Any
    during_pause: str
    _task: asyncio.Task[Any] | None = None
    signals: Any = None
    interruption: BaseException | None = None
    error: str | None = None
    watch: Any = None

    def fail(self, error: str) -> None:
        """Fail the rollout in a way that the agent cannot catch. Any thread may call this."""
        if self.error is None and self._task is not None:
            self.error = error
            Context().run(self.run.loop.call_soon_threadsafe, self._cancel)

    def _cancel(self) -> None:
        if self._task is not None:
            CURRENT.set(self.run)
            self._task.cancel()

    async def __aenter__(self) -> None:
        self._task = asyncio.current_task()
        SCOPE.set(self)
        if self.run.loop in BLOCKED:
            await asyncio.sleep(0)  # This is held back until the blocking call has returned.

    async def __aexit__(self, *_: object) -> None:
        if SCOPE.get() is self:  # The collector may close the agent in another run's context.
            SCOPE.set(None)
        self._task = None
        if self.signals is not None:
            self.signals.close()
            self.signals = None
        if self.error is not None:
            raise RuntimeError(self.error)
