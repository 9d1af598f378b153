"""The hold of one server: fences, repeated messages, leases, releases (H1 to H4)."""

from __future__ import annotations

import asyncio
import threading

import pytest
from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.running.machine import IllegalEvent, Machine
from quiesce.fsm.tables import hold
from quiesce.fsm.tables.hold import EVENTS, HOLD
from quiesce.participants.gym.protocol import wire
from quiesce.servers.hold.gate import FENCE_WAIT_S
from tests.gym_world import (
    TIMED,
    commit,
    drain,
    fence,
    folder_of,
    lines,
    prepare,
    release,
    settle,
    stage,
    until,
)  # fmt: skip
from tests.unit.quiesce.servers.hold.support import GateHarness, fence_off, refused


async def test_a_server_that_sees_a_different_root_reports_the_root_as_the_cause(tmp_path):
    """The error must not blame the snapshot, which the trainer has already found intact."""
    rig = GateHarness(tmp_path)
    by = await rig.to(hold.HELD)
    with pytest.raises(FileNotFoundError, match="snapshot folder"):
        await rig.gate.commit(commit(by))
    by = await rig.to(hold.FENCED, fence(2))
    with pytest.raises(FileNotFoundError, match="snapshot folder"):
        await rig.gate.stage(stage(by, "snapshot_000001-000001", ()))


async def test_a_server_that_was_started_during_a_save_refuses_the_drain(tmp_path):
    with pytest.raises(Refused, match="phase is open"):
        await GateHarness(tmp_path).gate.drain(drain(fence(1)))


STATES = list(HOLD.states)
CLOSED = [state for state in STATES if state != hold.OPEN]
SAVE = (hold.CLOSING, hold.HELD, hold.COMMITTED)


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("event", EVENTS)
def test_the_machine_follows_the_table_for_every_state_and_event(state, event):
    machine = Machine(HOLD, state)
    expected = HOLD.next(state, event)
    if expected is None:
        with pytest.raises(IllegalEvent):
            machine.fire(event)
        assert machine.state == state
    else:
        assert machine.fire(event).target == machine.state == expected


OPERATIONS = {
    hold.PREPARE: lambda gate, by: gate.prepare(prepare(by)),
    hold.COMMIT: lambda gate, by: gate.commit(commit(by)),
    hold.FENCE: lambda gate, by: gate.fence_off(fence_off(by)),
    hold.STAGE: lambda gate, by: gate.stage(stage(by, "", ())),
    hold.RESUME: lambda gate, by: gate.resume(release(by)),
    hold.ROLLBACK: lambda gate, by: gate.rollback(release(by)),
}


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("event", OPERATIONS)
async def test_the_gate_follows_the_table_for_every_state_and_operation(tmp_path, state, event):
    """An operation either makes the table's transition, or is refused and changes nothing. One
    that was already done returns its recorded response (H2).
    """
    rig = GateHarness(tmp_path)
    by = await rig.to(state)
    (tmp_path / folder_of(by)).mkdir(exist_ok=True)
    expected, did = HOLD.next(state, event), list(rig.part.did)
    done_before = {
        hold.PREPARE: state in SAVE,
        hold.FENCE: state in CLOSED and state not in SAVE,
        hold.COMMIT: state == hold.COMMITTED,
        hold.STAGE: state == hold.STAGED,
    }
    if done_before.get(event):
        await OPERATIONS[event](rig.gate, by)
        expected = state
    elif expected is None:
        assert await refused(OPERATIONS[event](rig.gate, by)) == wire.INVALID_PHASE
        assert rig.part.did == did
        expected = state
    else:
        assert (await OPERATIONS[event](rig.gate, by)).phase == expected
    assert rig.gate.phase == expected


# -- H1 ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("state", CLOSED)
async def test_a_newer_fence_ends_the_older_hold_from_any_state(tmp_path, state):
    rig = GateHarness(tmp_path)
    old = await rig.to(state)
    assert (await rig.gate.prepare(prepare(fence(2)))).phase == hold.CLOSING
    assert ("drop" in rig.part.did) == (state not in SAVE)
    assert not any(isinstance(did, tuple) and did[0] == "activate" for did in rig.part.did)
    for operation in OPERATIONS.values():
        assert await refused(operation(rig.gate, old)) == wire.STALE_FENCE
    assert await refused(rig.gate.renew(wire.Renew(fence=old, lease_s=60, **TIMED))) == (
        wire.STALE_FENCE
    )
    assert (rig.gate.phase, rig.gate.fence) == (hold.CLOSING, fence(2))


async def test_an_abort_that_overtakes_its_prepare_fences_it(tmp_path):
    rig = GateHarness(tmp_path)
    assert (await rig.gate.resume(release(fence(1)))).phase == hold.OPEN
    assert await refused(rig.gate.prepare(prepare(fence(1)))) == wire.STALE_FENCE
    assert rig.gate.phase == hold.OPEN
    assert (await rig.gate.prepare(prepare(fence(2)))).phase == hold.CLOSING


async def test_late_repeats_change_nothing(tmp_path):
    rig = GateHarness(tmp_path)
    by = await rig.to(hold.COMMITTED)
    await rig.gate.resume(release(by))
    assert (await rig.gate.resume(release(by))).phase == hold.OPEN  # the recorded response
    for event in (hold.PREPARE, hold.COMMIT, hold.FENCE, hold.STAGE):
        assert await refused(OPERATIONS[event](rig.gate, by)) == wire.STALE_FENCE
    assert await refused(rig.gate.drain(drain(by))) == wire.STALE_FENCE
    assert rig.gate.phase == hold.OPEN
    assert rig.part.did.count("export") == 1


async def test_an_older_incarnation_is_stale_whatever_its_sequence(tmp_path):
    rig = GateHarness(tmp_path)
    await rig.to(hold.HELD, fence(1, incarnation=2))
    assert await refused(rig.gate.prepare(prepare(fence(99, incarnation=1)))) == (wire.STALE_FENCE)


async def test_another_root_needs_an_empty_server_or_take_over(tmp_path):
    rig = GateHarness(tmp_path)
    rig.part.live = 1
    await rig.to(hold.HELD)
    other = fence(1, root="other")
    for work in (rig.gate.prepare(prepare(other)), rig.gate.fence_off(fence_off(other))):
        assert await refused(work) == wire.FOREIGN_ROOT
    assert (rig.gate.phase, rig.gate.fence) == (hold.HELD, fence(1))
    taken = await rig.gate.fence_off(fence_off(other, take_over=True))
    assert (taken.phase, taken.fence) == (hold.FENCING, other)

    empty = GateHarness(tmp_path)
    await empty.to(hold.CLOSING)
    assert (await empty.gate.prepare(prepare(other))).fence == other


# -- H2 ---------------------------------------------------------------------------------------


async def test_a_repeat_shares_the_response_and_different_arguments_conflict(tmp_path):
    rig = GateHarness(tmp_path)
    by = await rig.to(hold.HELD)
    (tmp_path / folder_of(by)).mkdir()
    first = asyncio.create_task(rig.gate.commit(commit(by)))
    second = asyncio.create_task(rig.gate.commit(evolve(commit(by), timeout_s=1.0)))
    assert await first == await second == await rig.gate.commit(commit(by))
    assert rig.part.did.count("export") == 1
    other = evolve(commit(by), folder=folder_of(by).replace("abc", "def"))
    assert await refused(rig.gate.commit(other)) == wire.CONFLICT
    assert await refused(rig.gate.prepare(prepare(by, lease_s=1.0))) == wire.CONFLICT


async def test_a_commit_completes_even_if_its_caller_is_cancelled(tmp_path):
    rig = GateHarness(tmp_path)
    by = await rig.to(hold.HELD)
    (tmp_path / folder_of(by)).mkdir()
    caller = asyncio.create_task(rig.gate.commit(commit(by)))
    await until(lambda: rig.part.did.count("export"))
    caller.cancel()
    assert (await rig.gate.commit(commit(by))).phase == hold.COMMITTED
    assert rig.part.did.count("export") == 1


async def test_a_failed_commit_can_be_retried(tmp_path):
    rig = GateHarness(tmp_path)
    by = await rig.to(hold.HELD)
    with pytest.raises(OSError, match="No such file"):  # A discarded folder is never recreated.
        await rig.gate.commit(commit(by))
    assert rig.gate.phase == hold.HELD
    (tmp_path / commit(by).folder).mkdir()
    assert (await rig.gate.commit(commit(by))).files


async def test_a_commit_must_name_the_folder_of_its_own_save(tmp_path):
    rig = GateHarness(tmp_path)
    bad = evolve(commit(await rig.to(hold.HELD)), folder="../elsewhere")
    assert await refused(rig.gate.commit(bad)) == wire.BAD_REQUEST


# -- H3 ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("state", CLOSED)
async def test_a_hold_expires_unless_it_is_renewed(tmp_path, state):
    rig = GateHarness(tmp_path)
    by = await rig.to(state)
    rig.pass_time(40.0)
    await rig.gate.renew(wire.Renew(fence=by, lease_s=60, **TIMED))
    rig.pass_time(40.0)
    await settle()
    assert rig.gate.phase == state
    rig.pass_time(20.0)
    await settle()
    assert rig.gate.phase == hold.OPEN
    for event in (hold.PREPARE, hold.COMMIT, hold.STAGE):
        assert await refused(OPERATIONS[event](rig.gate, by)) == wire.LEASE_EXPIRED
    if state in SAVE:
        assert (await rig.gate.resume(release(by))).phase == hold.OPEN
    else:  # Expiry dropped the restored state, so a release must not claim to activate it (R1).
        assert "drop" in rig.part.did
        assert await refused(rig.gate.resume(release(by))) == wire.LEASE_EXPIRED
        assert (await rig.gate.rollback(release(by))).phase == hold.OPEN


async def test_a_commit_after_the_lease_is_refused_even_before_the_timer_fires(tmp_path):
    rig = GateHarness(tmp_path)
    by = await rig.to(hold.HELD)
    rig.pass_time(60.0)
    assert await refused(rig.gate.commit(commit(by))) == wire.LEASE_EXPIRED
    assert (rig.gate.phase, rig.part.did.count("export")) == (hold.OPEN, 0)


# -- H4 and S4 --------------------------------------------------------------------------------


async def test_commit_reports_the_files_that_it_wrote(tmp_path):
    rig = GateHarness(tmp_path)
    by = await rig.to(hold.HELD)
    (tmp_path / folder_of(by)).mkdir()
    report = await rig.gate.commit(commit(by))
    (entry,) = report.files
    assert entry.path == "gym/agent/agent0/rows.jsonl"
    assert lines(tmp_path / folder_of(by) / entry.path) == [{"a": 1}]
    assert report.counts == {"rows": 1}


async def test_a_release_stops_and_awaits_a_writer(tmp_path):
    rig = GateHarness(tmp_path)
    by = await rig.to(hold.HELD)
    (tmp_path / folder_of(by)).mkdir()
    started, go = threading.Event(), threading.Event()

    def rows():
        yield {"n": 1}
        started.set()
        go.wait()
        yield {"n": 2}
        raise AssertionError("it was not stopped")

    rig.part.records = {"rows": rows()}
    committing = asyncio.create_task(rig.gate.commit(commit(by)))
    await asyncio.to_thread(started.wait)
    releasing = asyncio.create_task(rig.gate.resume(release(by)))
    try:
        await until(lambda: rig.gate.phase == hold.OPEN)  # Rollouts continue immediately.
        await settle()
        assert not releasing.done()
    finally:
        go.set()
    assert (await releasing).phase == hold.OPEN
    assert await refused(committing) == wire.STALE_FENCE


@pytest.mark.parametrize("state", [hold.HELD, hold.COMMITTED])
async def test_a_change_during_a_quiet_hold_is_reported(tmp_path, state):
    rig = GateHarness(tmp_path)
    by = await rig.to(state)
    rig.gate.touch(included=False)
    renew = wire.Renew(fence=by, lease_s=60, **TIMED)
    assert not (await rig.gate.renew(renew)).moved
    rig.gate.touch()
    assert (await rig.gate.renew(renew)).moved


async def test_a_change_while_the_gate_is_closing_is_not_reported(tmp_path):
    rig = GateHarness(tmp_path)
    by = await rig.to(hold.CLOSING)
    rig.gate.touch()
    assert not (await rig.gate.drain(drain(by))).moved


# -- drain ------------------------------------------------------------------------------------


async def test_a_renewal_reports_the_blockers(tmp_path):
    """`quiesce status` gets the blockers from renewals, because a drain may take minutes."""
    rig = GateHarness(tmp_path)
    rig.part.moving = ["p7_g2"]
    by = await rig.to(hold.CLOSING)
    renewed = await rig.gate.renew(wire.Renew(fence=by, lease_s=60, **TIMED))
    assert renewed.blockers == ("p7_g2",)


async def test_drain_waits_for_blockers_and_names_at_most_a_hundred(tmp_path):
    rig = GateHarness(tmp_path)
    by = await rig.to(hold.CLOSING)
    rig.part.moving = [f"p{n}" for n in range(250)]
    report = await rig.gate.drain(drain(by, timeout_s=0.0))
    assert (report.quiet, len(report.blockers), report.blocker_count) == (False, 100, 250)
    assert report.phase == hold.CLOSING

    rig.part.moving = ["p1"]
    waiting = asyncio.create_task(rig.gate.drain(drain(by)))
    await asyncio.sleep(0)
    rig.part.moving = []
    rig.gate.wake_drain()
    report = await waiting
    assert (report.quiet, report.phase, report.blockers) == (True, hold.HELD, ())


async def test_a_drain_ends_when_its_hold_ends(tmp_path):
    rig = GateHarness(tmp_path)
    by = await rig.to(hold.CLOSING)
    rig.part.moving = ["p1"]
    waiting = asyncio.create_task(rig.gate.drain(drain(by)))
    await asyncio.sleep(0)
    await rig.gate.resume(release(by))
    assert await refused(waiting) == wire.STALE_FENCE


@pytest.mark.parametrize("straggler", ["abort", "start_over"])
async def test_stragglers_are_left_out_only_with_the_start_over_option(tmp_path, straggler):
    rig = GateHarness(tmp_path)
    by = fence(1)
    await rig.gate.prepare(prepare(by, timeout_s=10.0, straggler=straggler))
    rig.part.moving = ["p1"]
    assert not (await rig.gate.drain(drain(by, timeout_s=0.0))).quiet
    rig.pass_time(9.5)
    report = await rig.gate.drain(drain(by, timeout_s=0.0))
    assert report.quiet == ("give_up" in rig.part.did) == (straggler == "start_over")


async def test_a_restore_abandons_work_that_does_not_end_soon(tmp_path):
    """There may be no process left that could end that work (H8)."""
    rig = GateHarness(tmp_path)
    await rig.gate.fence_off(fence_off(fence(1), timeout_s=300.0))
    rig.part.moving = ["p1"]
    assert not (await rig.gate.drain(drain(fence(1), timeout_s=0.0))).quiet
    assert rig.gate.holds_replies
    rig.pass_time(FENCE_WAIT_S)
    assert (await rig.gate.drain(drain(fence(1), timeout_s=0.0))).quiet
    assert "give_up" in rig.part.did


async def test_a_restore_is_activated_by_resume_only(tmp_path):
    rig = GateHarness(tmp_path)
    by = await rig.to(hold.STAGED, fence(1, incarnation=4))
    await rig.gate.discard(wire.Discard(fence=by, rollouts=("p1",), **TIMED))
    await rig.gate.resume(release(by))
    await rig.gate.resume(release(by))
    assert rig.part.did[-2:] == [("discard", ("p1",)), ("activate", 4)]
    assert await refused(rig.gate.rollback(release(by))) == wire.STALE_FENCE
