"""Queries on a state table, so that tests need not name states and new states can be inserted."""

from __future__ import annotations

from quiesce.fsm.tables.save import OK
from quiesce.fsm.tables.table import StateTable, TableState


def way(table: StateTable) -> list[TableState]:
    """Return the states of a successful run, without the terminal state."""
    states, state = [], table.states[table.initial]
    while not state.terminal:
        states.append(state)
        state = table.states[state.moves[OK]]
    return states
