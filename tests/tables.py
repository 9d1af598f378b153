"""What tests ask of a table instead of naming its states: a state may be put between others."""

from __future__ import annotations

from quiesce.fsm.tables.save import OK
from quiesce.fsm.tables.table import StateTable, TableState


def way(table: StateTable) -> list[TableState]:
    """The states of a run in which everything goes well, but for its end."""
    states, state = [], table.states[table.initial]
    while not state.terminal:
        states.append(state)
        state = table.states[state.moves[OK]]
    return states
