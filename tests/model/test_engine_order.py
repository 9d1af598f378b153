"""What must be over, recorded or still standing before the engine does what follows (S1 to S6)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import pytest
from attrs import evolve

from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Aborted, AbortReason, RestoreFailed, Saved
from quiesce.fsm.ports.participant import Attempt, Restore
from quiesce.fsm.ports.store import Draft
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.participants.testing.memory import Fault, MemoryParticipant
from quiesce.participants.testing.virtual_time import run
from quiesce.storage.memory.store import MemoryStore
from tests.model.test_engine import CONFIG, EngineHarness, saved_world


class StubbornStore(MemoryStore):
    """Its seal goes on for a second after it was cancelled, and ends well."""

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


async def test_a_late_answer_of_an_earlier_step_is_dropped() -> None:
    """S1: the seal's `ok` arrives while the attempt is undone; taken for the abort's own, it would
    end the abort before anybody was released."""
    world = EngineHarness()
    engine = SnapshotEngine(CONFIG, StubbornStore(), world.everyone)
    outcome = await engine.save()
    assert isinstance(outcome, Aborted)
    assert (outcome.reason, outcome.unreleased) == (AbortReason.TIMEOUT, {})
    world.assert_all_run()
    assert engine.last_trace is not None
    assert [event.what for event in engine.last_trace.events if event.kind == "dropped"]


async def test_the_next_step_begins_when_the_last_one_has_ended() -> None:
    """S6: nothing is discarded beside a seal that still works in it."""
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
    """S3: it began to hold off while the attempt drained, and still does."""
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
    """S6: it would re-arm a lease that was let go."""
    world = EngineHarness(evolve(CONFIG, resume_timeout_s=60))
    world.gym.fault("resume", Fault.late(4 * CONFIG.renew_every_s))
    assert isinstance(await world.engine.save(), Saved)
    hooks = world.data_plane.hooks()
    assert "renew" not in hooks[hooks.index("resume") :]


async def test_a_silent_server_is_lost_with_its_lease() -> None:
    """S4: it may be slow, but not for longer than its lease could last."""
    world = EngineHarness()
    world.gym.fault("renew", *[Fault.hang()] * 20)
    world.data_plane.fault("drain", Fault.late(55))
    outcome = await world.engine.save()
    assert isinstance(outcome, Aborted)
    assert outcome.reason is AbortReason.HOLD_LOST


@pytest.mark.parametrize("durable", [True, False])
async def test_pruning_waits_for_a_durable_snapshot(durable: bool) -> None:
    """F4.1."""
    world = EngineHarness()
    world.store.faults.next_publish(durable=durable)
    outcome = await world.engine.save()
    assert isinstance(outcome, Saved)
    assert outcome.durable == ("prune" in world.store.faults.calls) == durable


# -- restore -----------------------------------------------------------------------------------


class Deadly(MemoryParticipant):
    """Loaded last, when `victim` has staged its part, and is its end."""

    def __init__(self, victim: MemoryParticipant) -> None:
        super().__init__("controller", calls={"gym"}, restore_step="load_controller")
        self.victim = victim

    async def restore(self, restore: Restore) -> Mapping[str, int]:
        self.victim.crash()
        return await super().restore(restore)


async def test_a_hold_lost_before_the_activation_rolls_back() -> None:
    """R1: it is the last moment at which nothing has happened yet."""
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


def test_what_is_activated_was_recorded_first() -> None:
    """F6.3: a controller that dies during the activation must not go back behind it."""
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
async def test_a_rollback_keeps_a_snapshot_whose_publish_has_not_answered(saves_before, renamed):
    """F6.7: what counts is whether its rename came before the restore."""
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
