"""The state machine of one run (specs/run.md), and the detection of when the run is idle.

A run is idle, or "at rest", when the event loop has run every ready callback and none of them has
scheduled another callback of this run (specs/adr/0015).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.running.machine import IllegalEvent
from quiesce.fsm.tables.run import CANCELLED, REST, RUN, STIR

log = logger("quiesce.gym.agent")

MAX_BUSY_ROUNDS = 10_000  # event loop iterations without going idle that count as busy-waiting
_OVER = RUN.terminal
# Every callback of thousands of runs fires an event, so a transition is a single dict lookup.
_NEXT = {(row.source, row.event): row.target for row in RUN.rows()}


def ignore(*_: object) -> None:
    """Do nothing. This replaces a callback that is no longer needed."""


class RunState:
    """Tracks whether a run is replaying, busy, idle or over.

    Args:
        loop: The event loop, as returned by `event_loop.parking`.
        on_stir: Called whenever the run becomes active.
        on_rest: Called whenever the run becomes idle.

    Attributes:
        state: The name of the current state in the table `RUN`.
        unrepeatable: What the run did that cannot be replayed, or None. Such a run is not saved.
    """

    def __init__(
        self, loop: Any, *, on_stir: Callable[[], None], on_rest: Callable[[], None]
    ) -> None:
        self.loop, self.state = loop, RUN.initial
        self.unrepeatable: str | None = None
        self._on_stir, self._on_rest = on_stir, on_rest
        self._scheduled = self._seen = 0  # counts of the run's callbacks, now and at the last check
        self._busy_rounds = 0

    def fire(self, event: str) -> bool:
        """Apply an event, and return whether the state changed.

        Raises:
            IllegalEvent: The table has no transition for this event in the current state.
        """
        before, after = self.state, _NEXT.get((self.state, event))
        if after is None:
            raise IllegalEvent(RUN.name, before, event)
        self.state = after
        return after != before

    @property
    def over(self) -> bool:
        """Whether the run has ended, so that its events are no longer ordered or recorded."""
        return self.state in _OVER

    @property
    def cancelled(self) -> bool:
        return self.state == CANCELLED

    def stir(self) -> None:
        """Mark the run as active, because a callback may be ready or an event has arrived."""
        if self.fire(STIR):
            self._on_stir()
            self.watch()

    def watch(self) -> None:
        """Schedule an idle check, which repeats until the run is idle."""
        self._seen = self._scheduled
        self.loop.real_call_soon(self._look)

    def _look(self) -> None:
        """Check whether the run is idle, after the callbacks queued before `watch` have run."""
        if self.over:
            return
        if self._scheduled != self._seen and self.unrepeatable is None:
            self._busy_rounds += 1
            if self._busy_rounds >= MAX_BUSY_ROUNDS:
                self.cannot_repeat("is never idle: it waits by spinning")
            self.watch()
            return
        self._busy_rounds = 0
        self.fire(REST)
        self._on_rest()

    def release(self) -> None:
        """Drop the callbacks of a run that is over."""
        self._on_stir = self._on_rest = ignore

    def cannot_repeat(self, what: str, advice: str = "") -> None:
        """Mark the run as unsaveable, because it did something that cannot be replayed.

        Args:
            what: What it did, worded to follow "an agent loop".
            advice: What the user can do about it, as full sentences.
        """
        if self.unrepeatable is None and not self.over:
            self.unrepeatable = what
            self._on_stir()
            effect = "Its rollout is not saved, and starts over after a crash."
            log.warning("An agent loop %s. %s", what, f"{effect} {advice}".rstrip())
