"""The interface for observing an engine's operations."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, nullcontext

from quiesce.fsm.ports.outcome import NotPaused, Paused, Restored, SaveOutcome
from quiesce.fsm.ports.token import RestoreToken

Outcome = SaveOutcome | Paused | NotPaused | Restored | RestoreToken


class Observer:
    """An observer that does nothing. Override the methods that you need."""

    def watching(self) -> AbstractAsyncContextManager[None]:
        """Return a context that surrounds each save and restore, and each end of a pause."""
        return nullcontext()

    def ended(self, outcome: Outcome) -> None:
        """Receive an operation's outcome. It is not called if the operation raises without one."""

    def closing(self) -> None:
        """Prepare for the engine to release the store, which may not be open."""
