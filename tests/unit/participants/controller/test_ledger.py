"""The ledger: every change needs a permit, and an entry stays until its cleanup is complete."""

from __future__ import annotations

import json

import pytest

from quiesce.fsm.ports.outcome import InvariantError
from quiesce.participants.controller.ledger import MutationPermit, RolloutLedger
from quiesce.participants.gym.protocol.wire import ResultRef
from quiesce.util import strict


def reserved(*groups: str, size: int = 2) -> RolloutLedger:
    ledger = RolloutLedger()
    for number, group in enumerate(groups):
        ledger.reserve(MutationPermit("draw"), group, number, ["agent-0"] * size)
    return ledger


def sealed(ledger: RolloutLedger, *names: str) -> RolloutLedger:
    for name in names:
        ledger.dispatch(MutationPermit("dispatch"), name)
        ledger.seal(MutationPermit("finish"), name, "result", "row", (f"{name}/call-0",))
    return ledger


def test_a_change_with_a_wrong_or_closed_permit_raises_an_invariant_error() -> None:
    ledger, slot = reserved("p0"), MutationPermit("dispatch")
    with pytest.raises(InvariantError, match=r"'dispatch'.*'claim'"):
        ledger.claim(slot, "p0")
    slot.close()
    with pytest.raises(InvariantError, match="ended"):
        ledger.dispatch(slot, "p0_g0")
    assert ledger.get("p0_g0").state == "reserved"


def test_groups_are_counted_by_state() -> None:
    ledger = reserved("p0", "p1", "p2", "p3")
    sealed(ledger, "p0_g0", "p0_g1", "p1_g0")
    ledger.drop(MutationPermit("drop"), "p3", "stale", {})
    assert ledger.count_by_state() == {
        "trained": 0,
        "claimed": 0,
        "buffered": 1,
        "in_flight": 1,
        "reserved": 1,
        "dropped": 1,
    }


def test_siblings_in_conflicting_states_raise_an_invariant_error() -> None:
    ledger = sealed(reserved("p0"), "p0_g0", "p0_g1")
    ledger.claim(MutationPermit("claim"), "p0")
    half = [rollout for rollout in ledger.entries() if rollout.generation == 0]
    extra = sealed(reserved("p0"), "p0_g1").entries()[1]
    with pytest.raises(InvariantError, match=r"p0 .*conflicting"):
        RolloutLedger([*half, extra]).count_by_state()


@pytest.mark.parametrize("change", ["seal", "claim", "train"])
def test_a_reserved_rollout_cannot_be_sealed_claimed_or_trained(change: str) -> None:
    ledger = reserved("p0")
    with pytest.raises(InvariantError, match="p0_g0 is reserved"):
        if change == "seal":
            ledger.seal(MutationPermit("finish"), "p0_g0", "", "", ())
        elif change == "claim":
            ledger.claim(MutationPermit("claim"), "p0")
        else:
            ledger.train(MutationPermit("optimizer_commit"), ["p0"], 1, {})


def test_steps_are_trained_in_order() -> None:
    ledger = sealed(reserved("p0"), "p0_g0", "p0_g1")
    ledger.claim(MutationPermit("claim"), "p0")
    with pytest.raises(InvariantError, match=r"step 2.* is 1"):
        ledger.train(MutationPermit("optimizer_commit"), ["p0"], 2, {})


def test_a_trained_rollout_is_removed_once_acknowledged_and_cleared() -> None:
    ledger = sealed(reserved("p0"), "p0_g0", "p0_g1")
    ledger.claim(MutationPermit("claim"), "p0")
    ledger.train(MutationPermit("optimizer_commit"), ["p0"], 1, {})
    assert len(ledger.entries()) == 2
    ledger.cleared(MutationPermit("clear"), ledger.uncleared())
    assert [rollout.row_key for rollout in ledger.entries()] == ["", ""]
    ledger.acknowledged(MutationPermit("acknowledge"), ledger.unacknowledged())
    assert ledger.entries() == ()
    assert ledger.count_by_state()["trained"] == 1


def test_clearing_keeps_rows_that_were_added_after_the_clear_began() -> None:
    ledger = sealed(reserved("p0"), "p0_g0", "p0_g1")
    before = ledger.uncleared()
    ledger.drop(MutationPermit("drop"), "p0", "stale", {"p0_g0": ("p0_g0/call-9",)})
    ledger.cleared(MutationPermit("drop"), before)
    assert ledger.get("p0_g0").rows == ("p0_g0/call-9",)
    assert ledger.get("p0_g0").row_key == "p0_g0", "its training row was not cleared by that"


def test_an_ack_for_another_run_or_rollout_is_ignored() -> None:
    ledger = sealed(reserved("p0"), "p0_g0")
    ledger.acknowledged(
        MutationPermit("acknowledge"), [ResultRef("p0_g0", 7, ""), ResultRef("nobody", 0, "")]
    )
    assert [rollout.rollout_id for rollout in ledger.unacknowledged()] == ["p0_g0"]


def test_a_restart_is_run_n_plus_1_of_a_new_lineage() -> None:
    ledger = reserved("p0")
    ledger.dispatch(MutationPermit("dispatch"), "p0_g0")
    ledger.restart(MutationPermit("start_over"), "p0_g0", "lineage_lost", ("p0_g0/call-0",))
    rollout = ledger.get("p0_g0")
    assert (rollout.state, rollout.attempt_index, rollout.lineage, rollout.start_overs) == (
        "reserved",
        1,
        1,
        1,
    )
    assert list(ledger.unsent()) == ["p0_g1", "p0_g0"]
    assert rollout.rows == ("p0_g0/call-0",)


def test_records_survive_json() -> None:
    ledger = sealed(reserved("p0", "p1"), "p0_g0")
    ledger.drop(MutationPermit("drop"), "p1", "stale", {})
    records = json.loads(json.dumps(list(ledger.records())))
    again = RolloutLedger.read(records, json.loads(json.dumps(strict.write(ledger.totals))))
    assert again.entries() == ledger.entries()
    assert again.totals == ledger.totals
    assert again.unacknowledged() == ledger.unacknowledged()


def test_invalid_records_are_refused_with_the_reason() -> None:
    records = reserved("p0").records()
    totals = strict.write(reserved("p0").totals)
    with pytest.raises(ValueError, match="p0_g0 is in the ledger twice"):
        RolloutLedger.read([*records, records[0]], totals)
    with pytest.raises(ValueError, match="has no id"):
        RolloutLedger.read([{**records[0], "rollout_id": ""}], totals)
    with pytest.raises(ValueError, match="state"):
        RolloutLedger.read([{**records[0], "state": "lost"}], totals)
    with pytest.raises(ValueError, match="unknown key 'colour'"):
        RolloutLedger.read([{**records[0], "colour": 1}], totals)
