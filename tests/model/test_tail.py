"""The explorer verifies restores from a log's tail, and finds a counterexample without a rule."""

from __future__ import annotations

import pytest

from quiesce.fsm.checking.explore import explore
from quiesce.fsm.checking.model.tail import ALL_GUARDS, TailGuard, TailModel

GENERATED_AGAIN = "F14.1: a reply that was received is generated again"
OTHER_SESSION = "L5: a journal is paired with another session"
RUN_REUSED = "L6: a run number is used twice"

WITHOUT = {  # For each removed guard: the number of faults needed, and the resulting violation.
    TailGuard.JOURNAL_FIRST: (1, GENERATED_AGAIN),
    TailGuard.LEDGER_BEFORE_RUN: (2, RUN_REUSED),
    TailGuard.LEDGER_BEFORE_STEP: (1, "F14.1: a returned step is formed differently"),
    TailGuard.PREFIX: (2, OTHER_SESSION),
    TailGuard.SUPERSEDED: (1, "F14.2: an older snapshot gets a tail"),
    TailGuard.PUBLISHED_ONLY: (1, GENERATED_AGAIN),
    TailGuard.RECOVERED: (1, "F14.3: a session lags, and its run cannot catch up"),
    TailGuard.FIRST_SAVE: (1, RUN_REUSED),
    TailGuard.OLD_LOG: (2, GENERATED_AGAIN),
    TailGuard.TAKEOVER: (2, OTHER_SESSION),
    TailGuard.CONFIRM: (2, OTHER_SESSION),
}


def test_a_job_loses_no_reply_and_can_always_finish() -> None:
    result = explore(TailModel())
    assert not result.problem, result.counterexample()
    assert result.outcomes.keys() == {"restored with a tail", "restored without one"}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("guard", TailGuard, ids=lambda guard: guard.name)
def test_each_guard_is_needed(guard: TailGuard) -> None:
    faults, problem = WITHOUT[guard]
    assert explore(TailModel(faults, ALL_GUARDS - {guard})).problem == problem
