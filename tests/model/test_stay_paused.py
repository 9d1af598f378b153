"""A save that keeps all participants paused, for a job that is about to be stopped (S11)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import pytest

from quiesce import Engine
from quiesce.checks.memory import Fault
from quiesce.fsm.ports.outcome import Aborted, InvariantError, Saved, Skipped, SkipReason
from tests.harness.engine import CONFIG, LONG_S, EngineHarness, held


def broken(*_):
    raise LookupError("a bug of the trainer")


async def staying() -> tuple[EngineHarness, Saved]:
    world = EngineHarness()
    world.gym.work("turn 1")
    outcome = await world.engine.save(then="stay_paused")
    assert isinstance(outcome, Saved)
    return world, outcome


async def test_leases_are_renewed_until_let_go_is_called() -> None:
    world, outcome = await staying()
    assert world.snapshots() == [outcome.snapshot]
    assert outcome.unreleased == {}
    await asyncio.sleep(LONG_S)
    assert held(world) == [True] * 3
    assert await world.engine.let_go() == {}
    world.assert_all_run()
    assert await world.engine.let_go() == {}, "safe to repeat"
    assert isinstance(await world.engine.save(), Saved)


async def test_the_snapshot_can_be_restored_by_the_next_process() -> None:
    old, outcome = await staying()
    old.store.crash()
    new = EngineHarness(disk=old.store.disk)
    assert (await new.engine.restore()).snapshot == outcome.snapshot
    assert new.gym.items == ["turn 1"]


async def test_attempts_are_skipped_and_a_restore_is_refused_meanwhile() -> None:
    world, _ = await staying()
    skipped = await world.engine.save()
    assert isinstance(skipped, Skipped)
    assert skipped.reason is SkipReason.STAYING_PAUSED
    with pytest.raises(ValueError, match=r"let_go\(\) first"):
        await world.engine.restore()
    assert held(world) == [True] * 3


async def test_activity_reports_that_the_engine_stays_paused() -> None:
    world, _ = await staying()
    await asyncio.sleep(1)
    activity = world.engine.activity()
    assert activity is not None
    assert (activity.state, activity.step, activity.left_s) == ("staying", "stay", None)
    await world.engine.let_go()
    assert world.engine.activity() is None


async def test_a_hold_that_is_lost_releases_the_others() -> None:
    world, _ = await staying()
    world.gym.crash()
    await asyncio.sleep(2 * CONFIG.renew_every_s)
    world.assert_all_run()
    assert isinstance(await world.engine.save(), Saved)


async def test_a_hold_that_was_lost_while_sealing_is_noticed() -> None:
    """A hold lost after the cut does not spoil the snapshot, but it does end the renewals."""
    world = EngineHarness()
    publish = world.store.faults.next_publish(held=True)
    save = asyncio.create_task(world.engine.save(then="stay_paused"))
    await publish.reached.wait()
    world.gym.crash()
    await asyncio.sleep(2 * CONFIG.renew_every_s)
    publish.release()
    assert isinstance(await save, Saved)
    await asyncio.sleep(1)
    world.assert_all_run()


@pytest.mark.parametrize("hook", ["prepare", "commit"])
async def test_a_failure_before_publish_releases_all_participants(hook: str) -> None:
    world = EngineHarness()
    world.gym.fault(hook, Fault.refuse())
    assert isinstance(await world.engine.save(then="stay_paused"), Aborted)
    world.assert_all_run()
    assert world.engine.activity() is None


async def test_cancelling_the_caller_releases_all_participants() -> None:
    world = EngineHarness()
    publish = world.store.faults.next_publish(held=True)
    save = asyncio.create_task(world.engine.save(then="stay_paused"))
    await publish.reached.wait()
    save.cancel()
    await asyncio.sleep(1)
    publish.release()
    with pytest.raises(asyncio.CancelledError):
        await save
    world.assert_all_run()


async def test_cancelling_the_caller_during_pruning_releases_all_participants(monkeypatch):
    world = EngineHarness()
    monkeypatch.setattr(world.store, "prune", lambda *_: asyncio.sleep(LONG_S))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(world.engine.save(then="stay_paused"), 1)
    assert len(world.snapshots()) == 1
    world.assert_all_run()


@pytest.mark.parametrize("culprit", ["kept_anchors", "listener"])
async def test_a_save_that_raises_after_publish_releases_all_participants(culprit):
    world = EngineHarness()
    kept_anchors = broken if culprit == "kept_anchors" else None
    engine = Engine(CONFIG, world.store, world.everyone, kept_anchors=kept_anchors)
    if culprit == "listener":
        engine.listen(broken)
    with pytest.raises(LookupError):
        await engine.save(then="stay_paused")
    assert len(world.snapshots()) == 1
    world.assert_all_run()


async def test_a_later_save_that_raises_does_not_end_the_pause(monkeypatch):
    world, _ = await staying()
    monkeypatch.setattr(world.engine.observer, "ended", broken)
    with pytest.raises(LookupError):
        await world.engine.save()
    assert held(world) == [True] * 3


async def test_closing_the_engine_lets_the_holds_expire_instead_of_releasing_them() -> None:
    """Rollouts that resumed now would run without a controller."""
    world, _ = await staying()
    await world.engine.close()
    assert held(world) == [True] * 3
    assert "resume" not in world.gym.hooks()
    await asyncio.sleep(2 * CONFIG.lease_s)
    world.assert_all_run()


async def test_an_unconfirmed_release_is_reported_and_retried_by_the_next_save() -> None:
    world, _ = await staying()
    world.gym.fault("resume", *[Fault.refuse("away")] * CONFIG.resume_attempts)
    silent: Mapping[str, frozenset[str]] = await world.engine.let_go()
    assert silent == {"gym": frozenset({"gym"})}
    assert isinstance(await world.engine.save(), Saved), "the retry reached it"


async def test_a_bug_in_the_background_reaches_the_trainer() -> None:
    """`let_go` raises it, after releasing all participants (S9)."""
    world, _ = await staying()
    world.gym.fault("resume", Fault.bug())
    with pytest.raises(InvariantError, match="ZeroDivisionError"):
        await world.engine.let_go()
    world.assert_all_run()


async def test_a_bug_in_an_automatic_release_is_raised_by_the_next_save() -> None:
    world, _ = await staying()
    world.data_plane.fault("resume", Fault.bug())
    world.gym.crash()
    await asyncio.sleep(2 * CONFIG.renew_every_s)
    with pytest.raises(InvariantError, match="ZeroDivisionError"):
        await world.engine.save()
    world.assert_all_run()


async def test_an_unknown_value_of_then_is_refused() -> None:
    with pytest.raises(ValueError, match="'resume' or 'stay_paused'"):
        await EngineHarness().engine.save(then="stay")  # type: ignore[arg-type]
