"""How a restore joins the ledger with Gym's part and the rows, for every combination of inputs."""

from __future__ import annotations

import itertools
from typing import NamedTuple

import pytest

from quiesce.participants.controller.ledger import LedgerEntry, RolloutLedger, Totals
from quiesce.participants.controller.restoring import (
    BEGAN_AFTER,
    CAPTURE_MISSING,
    NOT_IN_GYM,
    OTHER_RUN,
    OTHER_SERVER,
    TRAIN_MISSING,
    ControllerState,
    GymPart,
    _describe_decision,
    _entry_after_restore,
    resolve,
)
from quiesce.participants.controller.state import Found, Loaded
from quiesce.participants.controller.training_queue import TrainingQueue
from quiesce.participants.gym.protocol import merge, wire

NAME, ROW = "p2_g1", "p2_g1/call-7"
STATES = ("reserved", "expecting", "dispatched", "sealed", "claimed", "trained", "dropped", None)
PARTS = (None, "continuation", "finished")
RUNS = (2, 3, 4)  # These are the run numbers in Gym's part. The ledger has 3.
OWNERS = ("agent-0", "agent-1")  # These are the owners in Gym's part. The ledger has agent-0.


class Case(NamedTuple):
    """One combination of inputs.

    Attributes:
        state: The state of the ledger entry, or None if the ledger has no entry.
        part: What Gym's part holds for the rollout, or None.
        run: The run number in Gym's part.
        owner: The server in Gym's part.
        out: Whether Gym left the rollout out.
        capture: Whether the rollout's capture row exists.
        train: Whether the rollout's training row exists.
    """

    state: str | None
    part: str | None
    run: int
    owner: str
    out: bool
    capture: bool
    train: bool


BOTH = (False, True)
PRODUCT = [
    Case(*values) for values in itertools.product(STATES, PARTS, RUNS, OWNERS, BOTH, BOTH, BOTH)
]


def entry(state: str, **changes: object) -> LedgerEntry:
    expect = "continuation" if state == "expecting" else "fresh"
    state = "reserved" if state == "expecting" else state
    row = NAME if state in ("sealed", "claimed", "trained") else ""
    fields = {"attempt_index": 3, "state": state, "expect": expect, "row_key": row, **changes}
    return LedgerEntry(
        rollout_id=NAME, group="p2", generation=1, prompt=2, server="agent-0", **fields
    )


def gym_of(case: Case) -> dict[str, dict[str, object]]:
    """Return the facts that the Gym participant's `restore` would return for this case."""
    part = {"server": case.owner, "attempt_index": case.run}
    return {
        "_continuations": {NAME: part | {"last_call": "call-7"}} if case.part else {},
        "_finished": {NAME: part} if case.part == "finished" else {},
        "_restarts": {NAME: "restart_only"} if case.out else {},
        "_rows": {NAME: [ROW]} if case.part else {},
    }


def resolved(case: Case) -> tuple[LedgerEntry | None, Loaded]:
    """Return the entry after the restore, and the result that the other participants receive."""
    # A dropped entry stays in the ledger only while it has cleanup pending.
    owed = (ROW,) if case.state == "dropped" else ()
    entries = [entry(case.state, rows=owed)] if case.state else []
    replay = TrainingQueue(("p2",) if case.state == "sealed" else ())
    if case.state == "claimed":  # The claim is for a step that the anchor does not contain.
        replay = TrainingQueue(claims={"1": ("p2",)})
    books, loaded = resolve(
        ControllerState(RolloutLedger(entries, Totals()), replay),
        Found(incarnation=2, anchor_step=0, gym=gym_of(case)),
        {ROW} if case.capture else set(),
        {NAME} if case.train else set(),
        servers=OWNERS,
        max_start_overs=8,
    )
    return books.ledger.get(NAME), loaded


def expected(case: Case) -> str:
    """Apply the design's decision table in order. Return the outcome or the start-over reason."""
    if case.state in ("trained", "dropped"):
        return "kept"
    if case.state in ("sealed", "claimed"):
        return "kept" if case.train else TRAIN_MISSING
    if case.state == "reserved":
        return BEGAN_AFTER
    if case.out:
        return "restart_only"
    if case.part is None:
        return NOT_IN_GYM
    if case.owner != "agent-0":
        return OTHER_SERVER
    if case.run != 3:
        return OTHER_RUN
    if not case.capture:
        return CAPTURE_MISSING
    return "continued" if case.part == "continuation" else "answered"


@pytest.mark.parametrize("state", STATES)
def test_every_combination_resolves_as_the_decision_table_specifies(state: str | None) -> None:
    for case in [case for case in PRODUCT if case.state == state]:
        after, loaded = resolved(case)
        in_gym = case.part is not None or case.out
        if state is None:
            assert loaded == Loaded(discard=(NAME,) if in_gym else ()), case
            continue
        want = expected(case)
        told = {name: getattr(loaded, name) for name in ("continued", "answered", "kept")}
        begins = want not in told
        loses = begins and want != BEGAN_AFTER
        assert loaded.started_over == ({NAME: want} if loses else {}), case
        assert loaded.not_started == ((NAME,) if want == BEGAN_AFTER else ()), case
        assert told == {name: (NAME,) if name == want else () for name in told}, case
        survives = want in ("continued", "answered")
        assert loaded.keep_capture == ((ROW,) if survives else ()), case
        dropped = not survives and (in_gym or begins or state == "dropped")
        assert loaded.discard == ((NAME,) if dropped else ()), case
        if want != "kept":
            expect = {"continued": "continuation", "answered": "finished"}.get(want, "fresh")
            assert (after.attempt_index, after.state, after.expect) == (4, "reserved", expect), case
            assert after.expect_call == ("call-7" if want == "continued" else None), case
            assert after.lineage == (4 if begins else 0), case
            assert after.start_overs == loses, case


def test_each_restore_decision_has_a_readable_description() -> None:
    sent, gym = entry("dispatched", attempt_index=0), GymPart.read(gym_of(PRODUCT[0]))
    assert _describe_decision(sent, sent.next_run("continuation", "call-7")) == (
        "p2_g1: run 0 → run 1, continues after call-7"
    )
    sealed = entry("sealed")
    assert (
        _describe_decision(sealed, _entry_after_restore(sealed, gym, (), {NAME}))
        == "p2_g1: finished, kept"
    )
    reserved = entry("reserved")
    assert _describe_decision(reserved, _entry_after_restore(reserved, gym, (), ())) == (
        "p2_g1: had not started at the snapshot"
    )
    assert _describe_decision(entry("dispatched"), entry("dispatched").next_run("finished")) == (
        "p2_g1: run 3 → run 4, finished in Gym, answered at once"
    )
    assert _describe_decision(sent, sent.next_run("continuation")) == (
        "p2_g1: run 0 → run 1, continues before its first call"
    )
    dropped = entry("dropped", reason="stale")
    assert _describe_decision(dropped, dropped) == "p2_g1: dropped, stale"
    assert _describe_decision(sent, dropped) == "p2_g1: dropped, its group started over too often"


OUT = {"p0_g2": wire.TWO_OWNERS, "p0_g4": "uncertain"}  # The manifest lists these as left out.


def test_gym_part_reads_the_restore_facts_of_the_gym_participant() -> None:
    line = wire.Continuation(1, "p0_g0", 1, "p0_g0", None, {})
    doubled = wire.Continuation(1, "p0_g2", 0, "p0_g2", "call-1", {})
    agent = wire.Report(
        phase="staged",
        continuations=(line, doubled),
        finished=(wire.ResultRef("p0_g1", 0, "digest"),),
        rows={"p0_g1": ("p0_g1/call-0",)},
    )
    other = wire.Report(phase="staged", continuations=(doubled,))
    policy = wire.Report(phase="staged", rows={"p0_g3": ("p0_g3/call-0",)})
    reports = {"agent-0": agent, "agent-1": other, "policy": policy}
    with pytest.raises(ValueError, match="p0_g2 is on two agent servers"):
        merge.restore_facts(reports, merge.SavedFacts())
    gym = GymPart.read(merge.restore_facts(reports, merge.SavedFacts(OUT)))
    line = {"attempt_index": 1, "server": "agent-0", "capture_key": "p0_g0", "last_call": None}
    assert gym.saved_run("p0_g0") == line
    assert gym.saved_run("p0_g1") == {
        "attempt_index": 0,
        "server": "agent-0",
        "result_digest": "digest",
    }
    assert gym.saved_run("p0_g2") is None
    assert dict(gym.restarts) == OUT
    assert gym.rollouts() == {f"p0_g{number}" for number in range(5)}
    assert GymPart.read({}) == GymPart()


@pytest.mark.parametrize(("reason", "counted"), [("row_missing", 0), ("restart_only", 1)])
def test_a_row_that_storage_has_lost_does_not_count_against_the_task(reason, counted) -> None:
    gym = GymPart.read({"_restarts": {NAME: reason}})
    after = _entry_after_restore(entry("dispatched"), gym, (), ())
    assert (after.starts_fresh, after.start_overs) == (True, counted)
