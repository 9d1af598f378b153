"""Transitions of the RECOVER table whose mutation the state-space explorer must detect."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

TABLE = "fsm/tables/recover.py"
EXPLORED = "tests/model/test_recovery.py::test_a_rollout_can_always_finish_and_every_row_fires"

# fmt: off
ROWS = (
    Safeguard(TABLE, "away=STAY", 'away="starting_over"',
              "L1: a broken run waits for an unreachable agent server", EXPLORED),
    Safeguard(TABLE, 'lost="broken",    silent="unheard")', 'lost="moving",    silent="unheard")',
              "L3: servers read the snapshot before a run is recovered", EXPLORED),
)
# fmt: on
