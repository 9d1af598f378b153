"""The base class for the steps of an operation, and the engine state that they share."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Any

from attrs import define, field

from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Anchor, Cause
from quiesce.fsm.ports.participant import Attempt, Participant, Restore
from quiesce.fsm.ports.store import Store
from quiesce.fsm.running.operation import Call, Operation
from quiesce.fsm.running.renewal import Renewal
from quiesce.fsm.tables.save import HOLD_LOST
from quiesce.fsm.tables.table import NO_DEADLINE, Table, TableError

AnchorSource = Callable[[], Anchor | None]
Barrier = Callable[[], AbstractAsyncContextManager[None]]


@define
class EngineContext:
    """The state that all operations of one engine share.

    Attributes:
        held_off: The reasons of the `hold_off` blocks that are active.
        hold_offs: How many `hold_off` blocks have been entered in total.
        cutting: A lock that is held during the cut, for trainers in another thread.
    """

    config: EngineConfig
    store: Store
    anchor: AnchorSource
    barrier: Barrier | None
    held_off: list[str] = field(factory=list)
    hold_offs: int = 0
    cutting: asyncio.Lock = field(factory=asyncio.Lock)


class OperationSteps:
    """The steps of one operation. A subclass has a coroutine named after each step of its tables.

    Attributes:
        post: Reports an event that happens outside the running step.
        let_go: Set it to end a step that waits for the trainer.
    """

    def __init_subclass__(cls, *, tables: Iterable[Table]) -> None:
        """Raise `TableError` if the class lacks a step, or the configuration lacks a deadline."""
        for table in tables:
            for step, deadline in table.deadlines.items():
                where = f"table {table.name!r}: step {step!r}"
                if not inspect.iscoroutinefunction(getattr(cls, step, None)):
                    write = f"write `async def {step}` in {cls.__name__}"
                    raise TableError(f"{where} does nothing: {write}")
                if deadline != NO_DEADLINE and not hasattr(EngineConfig, deadline):
                    raise TableError(f"{where} has a deadline that EngineConfig lacks: {deadline}")

    def __init__(self, setting: EngineContext, operation: Operation) -> None:
        self.setting, self.operation = setting, operation
        self.post: Callable[[str, Cause | None], None] = lambda *_: None
        self.let_go = asyncio.Event()
        every_s = setting.config.renew_every_s
        self.renewal = Renewal(operation, self.view, every_s, self._hold_lost)

    def view(self, participant: Participant) -> Attempt | Restore:
        """Return the context to pass to this participant's hooks."""
        raise NotImplementedError

    def call(
        self, participant: Participant, hook: str, *, tell: bool = False
    ) -> Coroutine[Any, Any, Any]:
        """Call a participant's hook. `tell` marks it as needing a release afterwards."""
        return self.operation.call(participant, hook, self.view(participant), tell=tell)

    def calling(self, hook: str, *, tell: bool = False) -> Call:
        """Return a function that runs `call` with this hook for a given participant."""
        return lambda participant: self.call(participant, hook, tell=tell)

    async def collect(self, participant: Participant, hook: str, *, tell: bool = False) -> None:
        """Call a hook, and keep the facts that it returns."""
        facts = await self.call(participant, hook, tell=tell)
        self.operation.add_facts(participant.name, facts)

    def _hold_lost(self, cause: Cause) -> None:
        """Queue the event that a participant has stopped being paused too early."""
        self.post(HOLD_LOST, cause)
