"""What the acknowledgement outbox and the reconciler need from the controller that owns them."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Protocol

from quiesce.participants.controller.dispatch import DispatchGate
from quiesce.participants.controller.forks import ForkedGroups
from quiesce.participants.controller.gym_calls import GymCalls
from quiesce.participants.controller.ledger import Ledger, Slot
from quiesce.participants.controller.loader import Loader
from quiesce.participants.data_plane.plane import DataPlane


class CleanupOwner(Protocol):
    """A view of `RlController`. A restore replaces some of its attributes, so do not cache them."""

    plane: DataPlane
    gym: GymCalls
    loader: Loader
    ledger: Ledger
    forks: ForkedGroups
    gate: DispatchGate
    incarnation: int

    @property
    def owes(self) -> bool:
        """Whether any results remain to be acknowledged, or any rows to be deleted."""

    def change(self, kind: str, incarnation: int) -> AbstractAsyncContextManager[Slot | None]:
        """Return a context for one ledger change. It yields None if a restore has made it stale."""
