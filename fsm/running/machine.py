"""Runs every table, with the `transitions` library, which no other module imports.

Only its synchronous `Machine` is used, because a transition that cannot be suspended is atomic. The
asynchronous one swallows outside cancellation and drops queued events.
"""

from __future__ import annotations

import logging
from functools import lru_cache
from types import SimpleNamespace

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
        self._transitions = _transitions_of(table)

    @property
    def step(self) -> str | None:
        """The name of the step that runs in the current state, if any."""
        return self.table.states[self.state].step

    def fire(self, event: str) -> Row:
        """Take the transition for `event`, or raise `IllegalEvent` and change nothing."""
        row = self._transitions.get((self.state, event))
        if row is None:
            raise IllegalEvent(self.table.name, self.state, event)
        self.state = row.target
        self.over = row.target in self.table.terminal
        return row


@lru_cache
def _transitions_of(table: StateTable) -> dict[tuple[str, str], Row]:
    """Let the library take each transition once, and return the results by state and event.

    Every callback of a rollout fires an event, and the library is too slow for that.
    """
    machine = _Machine(
        None,
        states=list(table.states),
        initial=None,
        transitions=[[row.event, row.source, row.target] for row in table.rows()],
        auto_transitions=False,
    )
    taken = {}
    for state in table.states:
        for event in machine.get_triggers(state):
            model = SimpleNamespace(state=state)
            machine.events[event].trigger(model)
            taken[state, event] = Row(state, event, model.state)
    return taken
