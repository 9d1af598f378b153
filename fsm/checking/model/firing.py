"""Records which rows of a table a model has fired."""

from __future__ import annotations

from collections import Counter

from quiesce.fsm.tables.table import Row, Table


class Firing:
    """A base class for models that fire a table's rows.

    Attributes:
        fired: The rows fired so far. The set may be shared with the model of another table.
        outcomes: How often each outcome was reached.
    """

    def __init__(self, table: Table, fired: set[tuple[str, Row]] | None = None) -> None:
        self.table = table
        self.fired = set[tuple[str, Row]]() if fired is None else fired
        self.outcomes = Counter[str]()
        self._rows = {(row.source, row.event): row for row in table.rows()}

    @property
    def rows_fired(self) -> set[tuple[str, Row]]:
        """The rows fired so far, each with the name of its table."""
        return self.fired

    def fire(self, state: str, event: str) -> Row | None:
        """Record and return the row for this state and event, or None if the table has none."""
        row = self._rows.get((state, event))
        if row is not None:
            self.fired.add((self.table.name, row))
        return row
