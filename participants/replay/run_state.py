"""What one run is in: a state of the table RUN (specs/run.md), and how it comes to rest.

A run rests when the event loop has been through everything that was ready, and nothing of this run
was made ready by that (specs/adr/0015).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.running.machine import IllegalEvent
from quiesce.fsm.tables.run import CANCELLED, REST, RUN, STIR

log = logger("quiesce.gym.agent")

MAX_BUSY_ROUNDS = 10_000  # of the event loop, in which a run is never idle: it waits by spinning
_OVER = RUN.terminal
# Each callback of thousands of runs fires an event: that is a look into a dict.
_NEXT = {(row.source, row.event): row.target for row in RUN.rows()}


def ignore(*_: object) -> None:
    """In place of a callback that nobody needs any more."""


class RunState:
    """state: its name in the table. unrepeatable: what the run did that no journal can repeat, so
    that it is not saved. loop: of `event_loop.parking`. on_stir: called whenever the run begins to
    move; on_rest: whenever it has come to rest."""

    def __init__(
        self, loop: Any, *, on_stir: Callable[[], None], on_rest: Callable[[], None]
    ) -> None:
        self.loop, self.state = loop, RUN.initial
        self.unrepeatable: str | None = None
        self._on_stir, self._on_rest = on_stir, on_rest
        self._scheduled = self._seen = 0  # callbacks of the run that were made ready
        self._busy_rounds = 0

    def fire(self, event: str) -> bool:
        """Does this event lead to another state? Raises IllegalEvent where the table has no row."""
        before, after = self.state, _NEXT.get((self.state, event))
        if after is None:
            raise IllegalEvent(RUN.name, before, event)
        self.state = after
        return after != before

    @property
    def over(self) -> bool:
        """Nothing is ordered or recorded any more."""
        return self.state in _OVER

    @property
    def cancelled(self) -> bool:
        return self.state == CANCELLED

    def stir(self) -> None:
        """Something of the run may be ready, or something for it has arrived."""
        if self.fire(STIR):
            self._on_stir()
            self.watch()

    def watch(self) -> None:
        """Until the run rests."""
        self._seen = self._scheduled
        self.loop.real_call_soon(self._look)

    def _look(self) -> None:
        """Runs after everything that was ready when it was put in line."""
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
        """The run is over: drop its callbacks."""
        self._on_stir = self._on_rest = ignore

    def cannot_repeat(self, what: str, advice: str = "") -> None:
        """Mark the run as unsaveable, because it did something that no journal can repeat.

        Args:
            what: What it did, worded to follow "an agent loop".
            advice: What the user can do about it, as full sentences.
        """
        if self.unrepeatable is None and not self.over:
            self.unrepeatable = what
            self._on_stir()
            effect = "Its rollout is not saved, and starts over after a crash."
            log.warning("An agent loop %s. %s", what, f"{effect} {advice}".rstrip())
