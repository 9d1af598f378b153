"""The conditions that must hold before the engine takes its next step (S1 to S6)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import pytest
from attrs import evolve

from quiesce.checks.memory import Fault, MemoryParticipant
from quiesce.checks.virtual_time import run
from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Aborted, AbortReason, RestoreFailed, Saved
from quiesce.fsm.ports.participant import Attempt, Restore
from quiesce.fsm.ports.store import Draft
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.storage.memory.store import MemoryStore
from tests.harness.engine import CONFIG, EngineHarness, saved_world


class StubbornStore(MemoryStore):
    """A store whose seal continues for a second after it is cancelled, and then succeeds."""

    def __init__(self) -> None:
        super().__init__()
        self.steps: list[str] = []

    async def seal(self, draft: Draft, body: Mapping[str, Any]) -> None:
        try:
            await asyncio.sleep(10_000)
        except asyncio.CancelledError:
            await asyncio.sleep(1)
        self.steps.append("sealed")

    async def discard(self, draft: Draft) -> None:
        self.steps.append("discarded")
        await super().discard(draft)


async def test_a_late_result_from_an_earlier_step_is_dropped() -> None:
    """The seal's `ok` arrives while the save is being aborted.

    If it were mistaken for the abort's result, the abort would end before any release (S1).
    """
    world = EngineHarness()
    engine = SnapshotEngine(CONFIG, StubbornStore(), world.everyone)
    outcome = await engine.save()
    assert isinstance(outcome, Aborted)
    assert (outcome.reason, outcome.unreleased) == (AbortReason.TIMEOUT, {})
    world.assert_all_run()
    assert engine.last_trace is not None
    assert [event.what for event in engine.last_trace.events if event.kind == "dropped"]


async def test_a_step_begins_only_after_the_previous_one_has_ended() -> None:
    """A draft is not discarded while a seal is still working in it (S6)."""
    store = StubbornStore()
    assert isinstance(await SnapshotEngine(CONFIG, store, EngineHarness().everyone).save(), Aborted)
    assert store.steps == ["sealed", "discarded"]


async def test_steps_with_one_deadline_share_its_time() -> None:
    world = EngineHarness(evolve(CONFIG, prepare_timeout_s=60))
    for hook in ("prepare", "drain"):
        world.controller.fault(hook, Fault.late(40))
    outcome = await world.engine.save()
    assert isinstance(outcome, Aborted)
    assert (outcome.reason, outcome.cause.step) == (AbortReason.TIMEOUT, "drain")


async def test_no_cut_while_the_trainer_holds_off() -> None:
    """The trainer calls `hold_off` during the drain, and is still inside it at the cut (S3)."""
    world = EngineHarness()
    world.gym.fault("drain", Fault.late(5))
    save = asyncio.create_task(world.engine.save())
    await asyncio.sleep(1)
    with world.engine.hold_off("step"):
        outcome = await save
    assert isinstance(outcome, Aborted)
    assert outcome.reason is AbortReason.TRAINER_MOVED
    world.assert_all_run()


async def test_no_renewal_follows_a_release() -> None:
    """A renewal would re-arm a lease that was already released (S6)."""
    world = EngineHarness(evolve(CONFIG, resume_timeout_s=60))
    world.gym.fault("resume", Fault.late(4 * CONFIG.renew_every_s))
    assert isinstance(await world.engine.save(), Saved)
    hooks = world.data_plane.hooks()
    assert "renew" not in hooks[hooks.index("resume") :]


async def test_an_unresponsive_server_loses_its_hold_when_its_lease_expires() -> None:
    """A server may be slow to respond, but not for longer than its lease lasts (S4)."""
    world = EngineHarness()
    world.gym.fault("renew", *[Fault.hang()] * 20)
    world.data_plane.fault("drain", Fault.late(55))
    outcome = await world.engine.save()
    assert isinstance(outcome, Aborted)
    assert outcome.reason is AbortReason.HOLD_LOST


@pytest.mark.parametrize("durable", [True, False])
async def test_pruning_waits_for_a_durable_snapshot(durable: bool) -> None:
    """Old snapshots are pruned only if the new one is durable (F4.1)."""
    world = EngineHarness()
    world.store.faults.next_publish(durable=durable)
    outcome = await world.engine.save()
    assert isinstance(outcome, Saved)
    assert outcome.durable == ("prune" in world.store.faults.calls) == durable


# -- restore -----------------------------------------------------------------------------------


class Deadly(MemoryParticipant):
    """A participant that is loaded last, and crashes `victim` after that has staged its part."""

    def __init__(self, victim: MemoryParticipant) -> None:
        super().__init__("controller", calls={"gym"}, restore_step="load_controller")
        self.victim = victim

    async def restore(self, restore: Restore) -> Mapping[str, int]:
        self.victim.crash()
        return await super().restore(restore)


async def test_a_hold_lost_before_the_activation_rolls_back() -> None:
    """Just before activation is the last moment at which a restore can be undone (R1)."""
    old = await saved_world({"gym": ["turn 1"], "data_plane": ["row"]})
    old.store.crash()
    gym, data_plane, store = old.gym, old.data_plane, MemoryStore(old.store.disk)
    data_plane.work("a later row")
    records = list(store.disk.records)
    engine = SnapshotEngine(CONFIG, store, [Deadly(gym), gym, data_plane])
    with pytest.raises(RestoreFailed, match="rolled back"):
        await engine.restore()
    assert store.disk.records == records
    assert data_plane.items == ["row", "a later row"]


def test_a_restore_is_recorded_before_it_is_activated() -> None:
    """If the controller dies during activation, the next must not undo the restore (F6.3)."""
    recorded: list[bool] = []

    class Watching(MemoryParticipant):
        async def resume(self, attempt: Attempt | Restore) -> None:
            if isinstance(attempt, Restore):
                recorded.append(store.disk.records[-1].at[0] == store.incarnation)
            await super().resume(attempt)

    store = MemoryStore()

    async def main() -> None:
        nonlocal store
        gym = Watching("gym")
        assert isinstance(await SnapshotEngine(EngineConfig(), store, [gym]).save(), Saved)
        store.crash()
        store = MemoryStore(store.disk)
        await SnapshotEngine(EngineConfig(), store, [gym]).restore()
        assert recorded == [True]

    run(main())


@pytest.mark.parametrize("renamed", [True, False])
@pytest.mark.parametrize("saves_before", [0, 1])
async def test_a_rollback_keeps_an_unresolved_snapshot_only_if_it_was_already_renamed(
    saves_before, renamed
):
    """The outcome depends on whether the snapshot's rename happened before the restore (F6.7)."""
    world, before = EngineHarness(), None
    for _ in range(saves_before):
        before = (await world.engine.save()).snapshot
    publish = world.store.faults.next_publish(held=True, renamed_early=renamed)
    unresolved = await world.engine.save()
    world.gym.fault("fence", Fault.refuse())
    with pytest.raises(RestoreFailed, match="rolled back"):
        await world.engine.restore(if_none="start")
    publish.release()
    restored = await world.engine.restore(if_none="start")
    assert restored.snapshot == (unresolved.snapshot if renamed else before)
