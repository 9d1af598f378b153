"""Derives wrong tables from a correct one."""

from __future__ import annotations

from collections.abc import Iterator

from attrs import asdict, evolve

from quiesce.fsm.tables.table import Row, StateTable, TableState


def _with_row(table: StateTable, row: Row, target: str | None) -> StateTable:
    """Return a copy of the table with one row dropped or redirected, skipping its validation."""
    mutant = object.__new__(StateTable)  # A copy would have the original's cached states.
    vars(mutant).update(asdict(table, recurse=False))
    lines = tuple(_changed(line, row, target) for line in table.lines)
    object.__setattr__(mutant, "lines", lines)
    return mutant


def _changed(line: TableState, row: Row, target: str | None) -> TableState:
    if line.name != row.source:
        return line
    moves = {event: to for event, to in line.moves.items() if event != row.event}
    return evolve(line, moves=moves if target is None else moves | {row.event: target})


def row_mutants(table: StateTable, row: Row) -> Iterator[tuple[str, StateTable]]:
    yield f"drop {row}", _with_row(table, row, None)
    for target in table.states:
        if target != row.target:
            yield f"{row} redirected to {target}", _with_row(table, row, target)
