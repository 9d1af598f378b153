"""The controller as a participant, through the real engine with a data plane and a small Gym."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import (
    Aborted,
    AbortReason,
    Refused,
    RestoreFailed,
    Saved,
    Skipped,
    SkipReason,
    SnapshotRejected,
)
from quiesce.fsm.ports.participant import Attempt, Restore
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.participants.controller.participant import Controller
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.controller.state import Found, Loaded, Records, RlCut
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN
from quiesce.storage.memory.store import MemoryDisk, MemoryStore
from tests.assembled.trainer import BOOTSTRAP, Anchors, TrainPump
from tests.controller_support import (
    play,
    send_all,
    settle,
)
from tests.unit.participants.controller.support import ControllerProcess, started


@pytest.fixture
def disk() -> MemoryDisk:
    return MemoryDisk()


async def test_saved_rollouts_are_restored_and_reported_in_the_facts(disk: MemoryDisk) -> None:
    job = await started(disk)
    assert not job.rl.gate.closed
    assert job.rl.incarnation == 1
    await job.rl.draw()
    await job.rl.draw()
    first, *_ = await send_all(job.world)
    await play(job.world, first)
    await job.gym.turn("p1_g0")
    saved = await job.engine.save()
    assert isinstance(saved, Saved)
    facts = saved.facts["controller"]
    assert facts["counts"]["in_flight"] == 2
    assert facts["records"] == {"ledger": 4, "totals": 1, "loader": 1, "replay": 1, "costs": 1}
    assert not job.rl.gate.closed
    job.store.crash()

    again = ControllerProcess(disk)
    restored = await again.engine.restore()
    said = restored.facts["controller"]
    assert said["decisions"] == [
        "p0_g0: finished, kept",
        "p0_g1: run 0 → run 1, continues before its first call",
        "p1_g0: run 0 → run 1, continues after call-0",
        "p1_g1: run 0 → run 1, continues before its first call",
    ]
    assert said["keep_train"] == ["p0_g0"]
    assert said["keep_capture"] == ["p1_g0/call-0"]
    assert again.rl.incarnation == 2
    assert not again.rl.gate.closed
    for request in await send_all(again.world):
        assert (request.incarnation, request.attempt_index) == (2, 1)
        assert await play(again.world, request)
    assert again.rl.conservation()["buffered"] == 2
    assert set(await again.world.plane.keys(TRAIN)) == {"p0_g0", "p0_g1", "p1_g0", "p1_g1"}


async def test_an_unacknowledged_result_in_gym_does_not_block_the_cut(disk: MemoryDisk) -> None:
    """The controller clears the result's capture rows before it sends the ACK."""

    job = await started(disk)
    await job.rl.draw()
    request, *_ = await send_all(job.world)
    await play(job.world, request)
    job.gym.ack_failures.append(Refused("busy"))
    assert await job.world.plane.keys(CAPTURE) == {}
    assert isinstance(await job.engine.save(), Saved)
    job.store.crash()
    again = ControllerProcess(disk)
    restored = await again.engine.restore()
    assert restored.facts["controller"]["kept"] == ["p0_g0"]
    assert "p0_g0" not in again.gym.runs
    assert [ack.rollout_id for ack in again.rl.ledger.unacknowledged()] == ["p0_g0"]


async def test_a_save_is_skipped_only_if_nothing_changed_since_the_last_published_one(
    disk: MemoryDisk,
) -> None:
    job = await started(disk)
    await job.rl.draw()
    job.store.faults.fail("seal", OSError("no space left"))
    assert isinstance(await job.engine.save(), Aborted)
    assert isinstance(await job.engine.save(), Saved), "the aborted one does not count"
    skipped = await job.engine.save()
    assert skipped == Skipped(SkipReason.NOTHING_CHANGED)
    await send_all(job.world)
    assert isinstance(await job.engine.save(), Saved)
    assert isinstance(await job.engine.save(), Saved), "turns may have finished in Gym"


async def test_a_save_is_skipped_during_an_optimizer_commit(disk: MemoryDisk) -> None:
    job = await started(disk)
    job.rl.committing = True
    assert (await job.engine.save()).reason is SkipReason.OPTIMIZER_COMMIT
    assert not job.rl.gate.closed


async def test_the_gate_stays_closed_for_a_server_until_it_confirms_its_release(
    disk: MemoryDisk,
) -> None:
    job = await started(disk)
    await job.rl.draw()
    job.gym_part.silent = frozenset({"agent-1"})
    saved = await job.engine.save()
    assert saved.unreleased == {"gym": frozenset({"agent-1"})}
    assert job.rl.gate.allows("agent-0")
    assert not job.rl.gate.allows("agent-1")
    job.gym_part.silent = frozenset()
    await job.engine.save()
    assert job.rl.gate.allows("agent-1")


async def test_a_failed_restore_rolls_back_the_state_and_keeps_the_gate_closed(
    disk: MemoryDisk,
) -> None:
    job = await started(disk)
    await job.rl.draw()
    await job.engine.save()
    job.store.crash()
    again = ControllerProcess(disk)
    again.gym_part.refusal = "busy"
    with pytest.raises(RestoreFailed, match="busy"):
        await again.engine.restore()
    assert again.rl.ledger.entries() == ()
    assert again.rl.loader.drawn == 0
    assert again.rl.gate.closed
    again.gym_part.refusal = None
    restored = await again.engine.restore()
    assert restored.facts["controller"]["not_started"] == ["p0_g0", "p0_g1"]
    assert again.rl.ledger.get("p0_g0").attempt_index == 1, "run n+1 again (R3)"


async def test_a_result_that_arrives_before_a_restore_fails_is_retained(disk: MemoryDisk) -> None:
    job = ControllerProcess(disk)
    parts = [job.gym_part, Controller(job.rl, calls=["gym"])]  # The rows are stored elsewhere.
    job.engine = SnapshotEngine(EngineConfig(), job.store, parts)
    await job.engine.restore(if_none="start")
    await job.rl.draw()
    request, _ = await send_all(job.world)
    await job.engine.save()

    async def restore(_: Restore) -> dict[str, Any]:
        assert await play(job.world, request)
        raise Refused("busy")

    job.gym_part.restore = restore
    with pytest.raises(RestoreFailed, match="busy"):
        await job.engine.restore()
    assert job.rl.ledger.get(request.rollout_id).state == "sealed"
    assert set(await job.world.plane.keys(TRAIN)) == {request.rollout_id}
    assert job.rl.conservation()["in_flight"] == 1


@pytest.mark.parametrize("name", ["ledger", "totals"])
async def test_incomplete_records_are_rejected(disk: MemoryDisk, name: str) -> None:
    class Half(Controller):
        async def cut(self, attempt: Attempt) -> Mapping[str, Any]:
            async with attempt.part() as part:
                part.document("index", {"records": {name: 2}, "counts": {}})
                part.records(name)({"rollout_id": "p0_g0"})
            return {}

    job = ControllerProcess(disk)
    job.engine = SnapshotEngine(EngineConfig(), job.store, [Half(job.rl, calls=())])
    await job.engine.restore(if_none="start")
    assert isinstance(await job.engine.save(), Saved)
    with pytest.raises(SnapshotRejected, match=f"{name}.jsonl"):
        await job.engine.restore()


async def test_inspect_reports_the_counts_of_groups_and_records(disk: MemoryDisk) -> None:
    job = await started(disk)
    await job.rl.draw()
    await job.engine.save()
    formats = {part.name: part.format_version for part in job.engine.participants}
    topology = {part.name: {} for part in job.engine.participants}
    found = await job.store.newest(topology, formats, if_bad="raise")
    seen = Controller.inspect(found.part("controller"))
    assert seen["counts"]["reserved"] == 1
    assert seen["records"]["ledger"] == 2


# A save is aborted if a step becomes durable while the save is in flight.
EXPECTED = {AbortReason.TRAINER_MOVED, SkipReason.NOTHING_CHANGED, SkipReason.OPTIMIZER_COMMIT}


@pytest.mark.parametrize("crash_after", [1, 2, 3, 5, 8, 13])
async def test_pumps_continue_through_snapshots_and_crashes(
    disk: MemoryDisk, crash_after: int, tmp_path: Path
) -> None:
    """Every rollout is trained once, despite saves at arbitrary moments and crashes after them."""

    async def life(disk: MemoryDisk, saves: int | None) -> None:
        job = ControllerProcess(disk)
        job.gym.auto, job.gym.pace = True, 100
        train = TrainPump(job.rl, Anchors(tmp_path), groups_per_step=1)
        job.engine = job.new_engine(lambda: train.anchor)
        restored = await job.engine.restore(if_none="start")
        train.load(restored.anchor or BOOTSTRAP)
        pump = RolloutPump(job.rl, concurrency=3, max_open_groups=2, sleep=lambda _: settle(1))
        pumps = [asyncio.create_task(pump.run()), asyncio.create_task(train.run())]
        for _ in range(saves or 0):
            await settle(7)
            while job.rl.committing:
                await job.rl.bell.next_event().wait()
            outcome = await job.engine.save()
            assert isinstance(outcome, Saved) or outcome.reason in EXPECTED, outcome
        if saves is not None:
            for task in pumps:
                task.cancel()
        ended = await asyncio.gather(*pumps, return_exceptions=True)
        assert not [error for error in ended if isinstance(error, Exception)]
        job.store.crash()

    await life(disk, saves=crash_after)
    await life(disk, saves=2)
    await life(disk, saves=None)
    anchors = Anchors(tmp_path)
    trained = [name for step in anchors.steps() for name in anchors.read(step)["rows"]]
    assert sorted(trained) == [f"p{group}_g{number}" for group in range(4) for number in (0, 1)]


class Foreign:
    """A trainer's own controller, which implements only the five required methods."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.rollouts = ["a"]

    def stop_dispatch(self) -> None:
        self.calls.append("stop")

    def open_dispatch(self, unavailable: frozenset[str]) -> None:
        self.calls.append("open")

    async def flush_acks(self, limit_s: float) -> int:
        self.calls.append("flush")
        return 0

    def state(self) -> RlCut:
        return RlCut({"rollouts": list(self.rollouts)})

    async def load(self, state: Records | None, found: Found | None) -> Loaded:
        self.calls.append("load")
        self.rollouts = list(state["rollouts"]) if state is not None else []
        return Loaded(decisions=tuple(f"{name}: continues" for name in self.rollouts))


async def test_a_custom_controller_is_saved_and_restored(disk: MemoryDisk) -> None:
    rl = Foreign()
    store = MemoryStore(disk)
    engine = SnapshotEngine(EngineConfig(), store, [Controller(rl, calls=())])
    await engine.restore(if_none="start")
    rl.rollouts = ["b", "c"]
    rl.calls.clear()
    assert isinstance(await engine.save(), Saved)
    assert rl.calls == ["stop", "flush", "open"]
    rl.rollouts = []
    restored = await engine.restore()
    assert restored.facts["controller"]["decisions"] == ["b: continues", "c: continues"]
    assert rl.rollouts == ["b", "c"]
    assert rl.calls[-1] == "open"
