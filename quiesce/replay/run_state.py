"""Tracks whether a run has callbacks ready on the event loop (specs/run.md).

A run is idle when the event loop has run every ready callback, and none of them has scheduled
another callback of this run.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from quiesce.fsm.running.machine import Machine
from quiesce.fsm.tables.run import BUSY, CANCELLED, REPLAYING, REST, RUN, STIR

MAX_BUSY_ROUNDS = 1000  # event loop iterations without going idle that count as busy-waiting
REACTION_ROUNDS = 16  # A run that busy-waits counts as idle after each this many.


def ignore(*_: object) -> None:
    """Do nothing. This replaces a callback that is no longer needed."""


class RunState(Machine):
    """Tracks whether a run is replaying, busy, idle or over.

    Args:
        loop: The event loop, as returned by `event_loop.make_run_aware`.
        on_active: Called whenever the run becomes active.
        on_rest: Called whenever the run becomes idle.

    Attributes:
        is_busy_waiting: Whether it always has a callback ready.
    """

    is_busy_waiting = False

    def __init__(
        self, loop: Any, *, on_active: Callable[[], None], on_rest: Callable[[], None]
    ) -> None:
        super().__init__(RUN)
        self.loop = loop
        self._on_active = on_active
        self._on_rest = on_rest
        self._has_new_callback = False  # since the last check
        self._busy_rounds = 0

    @property
    def has_ready_callbacks(self) -> bool:
        return self.state in (REPLAYING, BUSY)

    @property
    def cancelled(self) -> bool:
        return self.state == CANCELLED

    def note_callback(self) -> None:
        """Note that a callback of this run has been scheduled."""
        self._has_new_callback = True
        self.mark_active()

    def mark_active(self) -> None:
        """Mark the run as active, so that it checks again whether it is idle."""
        if self.fire(STIR).source != self.state:
            self._on_active()
            self.schedule_idle_check()

    def schedule_idle_check(self) -> None:
        """Schedule an idle check, which repeats until the run is idle."""
        self._has_new_callback = False
        self.loop.real_call_soon(self.check_idle)

    def check_idle(self) -> None:
        """Check whether the run is idle, after the callbacks queued earlier have run."""
        if self.over:
            return
        max_rounds = REACTION_ROUNDS if self.is_busy_waiting else MAX_BUSY_ROUNDS
        if self._has_new_callback and self._busy_rounds < max_rounds:
            self._busy_rounds += 1
            self.schedule_idle_check()
            return
        self.is_busy_waiting = self._has_new_callback
        self._busy_rounds = 0
        self.fire(REST)
        self._on_rest()

    def release(self) -> None:
        """Drop the callbacks of a run that is over."""
        self._on_active = self._on_rest = ignore
