"""Runs every table, with the `transitions` library, which no other module imports.

Only its synchronous `Machine` is used, because a transition that cannot be suspended is atomic. The
asynchronous one swallows outside cancellation and drops queued events.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import lru_cache

from transitions import Event, MachineError
from transitions import Machine as _Machine

from quiesce.fsm.tables.table import Row, StateTable

# The library logs each transition at INFO; ours are in the trace.
logging.getLogger("transitions").setLevel(logging.WARNING)


class IllegalEvent(RuntimeError):
    """The state machine has no transition for this event in this state. Nothing changed."""

    def __init__(self, table: str, state: str, event: str) -> None:
        super().__init__(f"table {table!r} has no row for event {event!r} in state {state!r}")
        self.table, self.state, self.event = table, state, event


class Machine:
    """A running state machine. Only `fire` changes its attributes.

    Args:
        state: A saved state to continue from, instead of the table's initial one.

    Attributes:
        over: Whether the current state is terminal.
    """

    def __init__(self, table: StateTable, state: str | None = None) -> None:
        self.table = table
        self.state = state or table.initial
        self.over = table.states[self.state].terminal
        self._events = _events_of(table)

    @property
    def step(self) -> str | None:
        """The name of the step that runs in the current state, if any."""
        return self.table.states[self.state].step

    def fire(self, event: str) -> Row:
        """Take the transition for `event`, or raise `IllegalEvent` and change nothing."""
        source = self.state
        try:
            self._events[event].trigger(self)
        except (KeyError, MachineError):
            raise IllegalEvent(self.table.name, source, event) from None
        self.over = self.state in self.table.terminal
        return Row(source, event, self.state)


@lru_cache
def _events_of(table: StateTable) -> Mapping[str, Event]:
    """Return the library's events for a table. They keep no state, so all machines share them."""
    return _Machine(
        None,
        states=list(table.states),
        initial=None,
        transitions=[[row.event, row.source, row.target] for row in table.rows()],
        auto_transitions=False,
    ).events
