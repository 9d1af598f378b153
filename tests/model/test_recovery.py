"""The explorer verifies the RECOVER table, and finds a counterexample when a rule is removed."""

from __future__ import annotations

import pytest

from quiesce.fsm.checking.explore import explore
from quiesce.fsm.checking.model.recovery import ALL_GUARDS, FAULTS, RecoveryGuard, RecoveryModel
from quiesce.fsm.tables.recover import RECOVER
from quiesce.fsm.tables.table import Row
from tests.model.table_mutants import row_mutants


def test_a_rollout_can_always_finish_and_every_row_fires() -> None:
    model = RecoveryModel(FAULTS)
    result = explore(model)
    assert not result.problem, result.counterexample()
    assert model.rows_fired == {(RECOVER.name, row) for row in RECOVER.rows()}


WITHOUT = {  # For each removed guard: the number of faults needed, and the resulting violation.
    RecoveryGuard.KEPT_REPLIES: (1, "L4: work is done twice"),
    RecoveryGuard.CHAIN: (2, "L5: a sealed response comes from another history"),
    RecoveryGuard.STALE_REFUSAL: (1, "L6: the run number goes back"),
    RecoveryGuard.PRESENT_RUN: (1, "L6: training rows of runs (0,), and the ledger has 1"),
    RecoveryGuard.ONE_WRITER: (1, "L6: a sealed capture row is not what the loop received"),
    RecoveryGuard.FORGETTING: (2, "L7: a snapshot has the rollout on two agent servers"),
    RecoveryGuard.LOGGED_RECOVERS: (2, "L5: a sealed response comes from another history"),
}


@pytest.mark.parametrize("guard", RecoveryGuard, ids=lambda guard: guard.name)
def test_each_guard_is_needed(guard: RecoveryGuard, monkeypatch: pytest.MonkeyPatch) -> None:
    if guard is RecoveryGuard.LOGGED_RECOVERS:  # The run must first depart from its snapshot.
        monkeypatch.setattr("quiesce.fsm.checking.model.recovery.DIVERGENCES", 2)
    faults, problem = WITHOUT[guard]
    assert explore(RecoveryModel(faults, guards=ALL_GUARDS - {guard})).problem.startswith(problem)


@pytest.mark.parametrize(
    ("state", "event", "target", "faults", "problem"),
    [
        ("playing", "silent", "starting_over", 1, "L1: a start-over counts"),
        ("unheard", "away", "starting_over", 1, "L1: a start-over counts"),
        ("asking", "silent", "starting_over", 2, "L1: a start-over counts"),
        ("unheard", "lost", "starting_over", 1, "L1: a start-over counts"),
        ("playing", "lost", "moving", 1, "L9: the rollout needs more runs"),
        ("playing", "lost", "over", 1, "deadlock"),
        ("broken", "ok", "playing", 1, "no final state can be reached"),
    ],
)
def test_a_changed_row_is_found(
    state: str, event: str, target: str, faults: int, problem: str
) -> None:
    row = Row(state, event, RECOVER.next(state, event) or "")
    table = dict(row_mutants(RECOVER, row))[f"{row} redirected to {target}"]
    assert problem in explore(RecoveryModel(faults, table)).problem
