"""Messages that overtake each other at a gate.

A message that belongs to an ended hold changes nothing in a later hold (H1, H4, H8, H10).
"""

from __future__ import annotations

import asyncio
import threading

from attrs import evolve

from quiesce.fsm.tables import hold
from quiesce.participants.gym.protocol import wire
from tests.gym_world import commit, drain, fence, folder_of, prepare, release, stage
from tests.unit.quiesce.servers.hold.support import GateHarness, refused


async def test_an_operation_that_a_newer_fence_overtakes_is_not_begun(tmp_path):
    """The older operation has been admitted, but has not run yet, when the newer is admitted."""
    gate = GateHarness(tmp_path).gate
    late = asyncio.create_task(gate.prepare(prepare(fence(1))))
    newer = asyncio.create_task(gate.prepare(prepare(fence(2), drain="none")))
    assert await refused(late) == wire.STALE_FENCE
    report = await newer
    assert (report.phase, report.fence, gate.drain_mode) == (hold.CLOSING, fence(2), "none")


async def test_a_commit_written_for_an_ended_hold_commits_no_other(tmp_path):
    """The last record was already written when the hold ended, so the writer did not notice."""
    rig = GateHarness(tmp_path)
    by = await rig.to(hold.HELD)
    (tmp_path / folder_of(by)).mkdir()
    written, go = threading.Event(), threading.Event()

    def rows():
        yield {"n": 1}
        written.set()
        go.wait()

    rig.part.records = {"rows": rows()}
    committing = asyncio.create_task(rig.gate.commit(commit(by)))
    await asyncio.to_thread(written.wait)
    try:
        await rig.to(hold.HELD, fence(2))
    finally:
        go.set()
    assert await refused(committing) == wire.STALE_FENCE
    assert rig.gate.phase == hold.HELD


async def test_a_part_read_for_an_ended_hold_is_not_staged_in_another(tmp_path):
    rig = GateHarness(tmp_path)
    by = await rig.to(hold.FENCED)
    reading, go = threading.Event(), threading.Event()

    def check(read):
        reading.set()
        go.wait()
        return "what was saved"

    rig.part.check = check
    staging = asyncio.create_task(rig.gate.stage(stage(by, "", ())))
    await asyncio.to_thread(reading.wait)
    try:
        await rig.to(hold.FENCED, fence(2))
    finally:
        go.set()
    assert await refused(staging) == wire.STALE_FENCE
    assert ("stage", "what was saved") not in rig.part.did
    assert rig.gate.phase == hold.FENCED


async def test_activation_is_refused_if_nothing_is_staged(tmp_path):
    """A server that has restarted since it staged must not confirm the restore (R1)."""
    rig = GateHarness(tmp_path)
    activate = evolve(release(fence(1)), activate=True)
    assert await refused(rig.gate.resume(activate)) == wire.INVALID_PHASE
    assert rig.part.did == []


async def test_the_straggler_option_applies_to_one_save_only(tmp_path):
    """A later save does not inherit straggler="start_over" from an earlier one (H8)."""
    rig = GateHarness(tmp_path)
    await rig.gate.prepare(prepare(fence(1), timeout_s=10.0, straggler="start_over"))
    await rig.gate.resume(release(fence(1)))
    rig.pass_time(20.0)
    await rig.gate.prepare(prepare(fence(2), timeout_s=10.0))
    rig.part.moving = ["p1"]
    assert not (await rig.gate.drain(drain(fence(2), timeout_s=0.0))).quiet
    assert "give_up" not in rig.part.did
