"""The explorer verifies the RUN table, and shows that no row can be dropped or redirected."""

from __future__ import annotations

import pytest

from quiesce.fsm.checking.explore import RUN_FAULTS, explore
from quiesce.fsm.checking.model.run import RunModel
from quiesce.fsm.tables.run import RUN
from quiesce.fsm.tables.table import Row
from tests.model.table_mutants import row_mutants


def test_a_run_can_always_finish_and_every_row_fires() -> None:
    model = RunModel(RUN_FAULTS)
    assert explore(model).problem == ""
    assert model.rows_fired == {(RUN.name, row) for row in RUN.rows()}


@pytest.mark.parametrize("row", list(RUN.rows()), ids=str)
def test_row_mutants_of_run_are_killed(row: Row) -> None:
    for name, mutant in row_mutants(RUN, row):
        assert explore(RunModel(RUN_FAULTS, mutant)).problem, f"nobody notices: {name}"
