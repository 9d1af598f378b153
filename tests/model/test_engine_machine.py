"""Random operations on the real engine, checked against the disk and the servers' behaviour.

Hypothesis chooses the rules: work, faults, crashes and passing time. The oracle never consults the
engine's state tables. It reads the bytes on the disk and the `Witness` of `tests/world.py`. Each
machine has its own virtual-time loop.
"""

from __future__ import annotations

from hypothesis.stateful import (
    run_state_machine_as_test,
)

from quiesce.fsm.tables.restore import RESTORE
from quiesce.fsm.tables.save import SAVE, SAVE_RELEASE_AT_CUT, SAVE_STAY_PAUSED
from tests import sampling
from tests.model.engine_machine import (
    LONGEST_DELAY_S,
    EngineMachine,
)

TABLES = [SAVE, SAVE_RELEASE_AT_CUT, SAVE_STAY_PAUSED, RESTORE]


def test_a_restore_that_never_reached_the_store_withdraws_no_earlier_one() -> None:
    machine = EngineMachine()
    machine.begin(seed=0, release_at="publish", latency_s=0.0)
    for step in (machine.restore, machine.save):
        step()
        machine.jobs_end_as_their_outcome_says()
    saved = machine.head
    machine.disk_is_slow("begin_restore", LONGEST_DELAY_S)
    machine.restore()
    machine.teardown()
    assert saved is not None
    assert machine.world.disk.records[-1].restored == saved


def test_invariants_hold_for_operations_and_faults_in_any_order() -> None:
    EngineMachine.reached.clear()
    run_state_machine_as_test(EngineMachine)
    entered = {row.rsplit(" ", 1)[1] for row in EngineMachine.reached}
    every = {name for table in TABLES for name in table.states if name != table.initial}
    # Another release of Hypothesis, or any change to the machine, draws other examples: a few rare
    # states may be missed. `test_explore.py` enters all of them.
    rare = 3 if sampling.name() == sampling.ALL else 8
    assert len(every - entered) <= rare, f"never entered, so never tested: {every - entered}"
