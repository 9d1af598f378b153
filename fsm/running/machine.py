"""Runs a table with the `transitions` library, which no other module imports.

Only its synchronous `Machine` is used, because a transition that cannot be suspended is atomic. The
asynchronous one swallows outside cancellation and drops queued events (specs/adr/0002).
"""

from __future__ import annotations

import logging
from functools import lru_cache

from transitions import Machine as _Machine

from quiesce.fsm.tables.table import Row, StateTable

# The library logs each transition at INFO; ours are in the trace.
logging.getLogger("transitions").setLevel(logging.WARNING)


class IllegalEvent(RuntimeError):
    """The state machine has no transition for this event in this state. Nothing changed."""

    def __init__(self, table: str, state: str, event: str) -> None:
        super().__init__(f"table {table!r} has no row for event {event!r} in state {state!r}")
        self.table, self.state, self.event = table, state, event


class _Model:
    """The object on which `transitions` stores the state."""

    state: str


class Machine:
    """A running state machine, with its current state and the transitions taken so far."""

    def __init__(self, table: StateTable) -> None:
        self.table = table
        self.fired: list[Row] = []
        self._model = _Model()
        self._model.state = table.initial
        self._machine = _compiled(tuple(table.states), tuple(table.rows()))

    @property
    def state(self) -> str:
        return self._model.state

    @property
    def step(self) -> str | None:
        """The name of the step that runs in the current state, if any."""
        return self.table.states[self.state].step

    @property
    def over(self) -> bool:
        """Whether the current state is terminal."""
        return self.state in self.table.terminal

    def fire(self, event: str) -> Row:
        """Take the transition for `event`, or raise `IllegalEvent` and change nothing."""
        source = self.state
        if self.table.next(source, event) is None:
            raise IllegalEvent(self.table.name, source, event)
        self._machine.events[event].trigger(self._model)
        row = Row(source, event, self.state)
        self.fired.append(row)
        return row


@lru_cache
def _compiled(states: tuple[str, ...], rows: tuple[Row, ...]) -> _Machine:
    """Return the library's form of a table. It is slow to build, and has no state of its own."""
    return _Machine(
        None,
        states=list(states),
        initial=None,
        transitions=[_transition(row) for row in rows],
        auto_transitions=False,
        send_event=True,
        queued=False,
        ignore_invalid_triggers=False,
    )


def _transition(row: Row) -> dict[str, str | None]:
    """Convert a table's row to a transition definition for the `transitions` library."""
    # A transition to the same state is internal (dest None), so no state is exited or entered.
    dest = None if row.source == row.target else row.target
    return {"trigger": row.event, "source": row.source, "dest": dest}
