"""`engine.paused`, with in-memory participants on virtual time (U1 to U5)."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from quiesce import (
    AbortReason,
    Config,
    Engine,
    InvariantError,
    MemoryParticipant,
    MemoryStore,
    Pause,
    PauseFailed,
    Refused,
    Saved,
    Skipped,
    SkipReason,
)
from quiesce.checks.memory import Fault
from tests.harness.engine import CONFIG, LONG_S, EngineHarness, held


class Labelling(MemoryParticipant):
    """A participant that records each new policy version, unless it is unreachable (`away`)."""

    def __init__(self, name: str, *, away: bool = False) -> None:
        super().__init__(name)
        self.away, self.heard = away, []

    async def new_weights(self, pause: Pause) -> None:
        if self.away:
            raise Refused("away", self.name)
        await asyncio.sleep(1)
        self.heard.append((pause.why, pause.policy_version))


async def pausing(world: EngineHarness, for_s: float) -> None:
    async with world.engine.paused("weights"):
        await asyncio.sleep(for_s)


async def test_all_participants_are_held_during_the_block_and_nothing_is_written() -> None:
    world = EngineHarness()
    async with world.engine.paused("weights") as pause:
        await asyncio.sleep(LONG_S)
        assert not world.gym.work("a turn")
        assert held(world) == [True] * 3
        assert (pause.lost, pause.outcome) == (None, None)
    world.assert_all_run()
    world.assert_nothing_left()
    assert world.snapshots() == []
    assert set(world.gym.hooks()) == {"prepare", "drain", "renew", "resume"}
    assert list(pause.outcome.phases) == ["pause", "prepare", "drain", "hold", "confirm", "resume"]
    assert pause.outcome.pause_s == pytest.approx(LONG_S)
    assert (pause.lost, pause.outcome.unreleased) == (None, {})
    assert isinstance(await world.engine.save(), Saved)


@pytest.mark.parametrize("fault", [Fault.refuse(), Fault.fail(), Fault.hang(), Fault.lost()])
@pytest.mark.parametrize("hook", ["prepare", "drain"])
async def test_the_block_does_not_run_unless_all_participants_are_held(
    hook: str, fault: Fault
) -> None:
    world = EngineHarness()
    world.gym.fault(hook, fault)
    with pytest.raises(PauseFailed, match=r"no pause for weights: .*gym") as failed:
        async with world.engine.paused("weights"):
            pytest.fail("the block ran")
    assert failed.value.outcome.cause.step == hook
    world.assert_all_run()
    await pausing(world, 1)


async def test_a_pause_may_have_a_deadline_of_its_own() -> None:
    world = EngineHarness()
    world.gym.fault("drain", Fault.late(3))
    with pytest.raises(PauseFailed, match="missed its deadline"):
        async with world.engine.paused("weights", timeout_s="2s"):
            pytest.fail("the block ran")


async def test_a_block_that_raises_releases_all_participants() -> None:
    world = EngineHarness()
    with pytest.raises(LookupError):
        async with world.engine.paused("weights") as pause:
            raise LookupError
    world.assert_all_run()
    assert pause.outcome.lost is None


@pytest.mark.parametrize("again_s", [0.5, 2.5])
@pytest.mark.parametrize("at_s", [0.5, 1.5, 2.5, 3.5, 4.5])
async def test_a_cancellation_at_any_step_ends_after_the_release(at_s, again_s) -> None:
    world = EngineHarness()
    for hook in ("prepare", "drain", "renew", "resume"):
        world.gym.fault(hook, Fault.late(1))
    task = asyncio.create_task(pausing(world, 1))
    for wait_s in (at_s, again_s):
        await asyncio.wait({task}, timeout=wait_s)
        task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    world.assert_all_run()
    assert world.engine.activity() is None


async def test_one_lost_hold_neither_interrupts_the_block_nor_releases_the_others() -> None:
    world = EngineHarness()
    async with world.engine.paused("weights") as pause:
        world.gym.crash()
        world.data_plane.fault("renew", *[Fault.late(1)] * 100)  # Slower than gym's refusal.
        await asyncio.sleep(LONG_S)
        assert held(world) == [True, False, True]
        assert "gym" in pause.lost.detail
    world.assert_all_run()
    assert pause.outcome.lost.reason is AbortReason.HOLD_LOST


async def test_a_hold_that_is_lost_after_the_last_renewal_is_reported() -> None:
    world = EngineHarness()
    async with world.engine.paused("weights") as pause:
        world.gym.crash()
    assert (pause.lost.step, pause.lost.reason) == ("confirm", AbortReason.HOLD_LOST)
    world.assert_all_run()


async def test_an_unconfirmed_release_is_reported_and_retried() -> None:
    world = EngineHarness()
    async with world.engine.paused("weights") as pause:
        world.gym.fault("resume", *[Fault.refuse()] * CONFIG.resume_attempts)
    assert (pause.outcome.unreleased, pause.lost) == ({"gym": {"gym"}}, None)
    assert isinstance(await world.engine.save(), Saved)


@pytest.mark.parametrize("hook", ["drain", "renew", "resume"])
async def test_a_bug_is_raised_after_the_release(hook: str) -> None:
    world = EngineHarness()
    world.gym.fault(hook, Fault.bug())
    with pytest.raises(InvariantError, match="ZeroDivisionError"):
        await pausing(world, LONG_S)
    world.assert_all_run()


# -- beside saves ----------------------------------------------------------------------------------


async def test_a_pause_waits_for_a_save_and_for_another_pause() -> None:
    world = EngineHarness()
    world.gym.fault("commit", Fault.late(3))
    save = asyncio.create_task(world.engine.save())
    await asyncio.sleep(1)
    await asyncio.gather(pausing(world, 1), pausing(world, 1))
    assert isinstance(await save, Saved)
    turns = [hook for hook in world.gym.hooks() if hook in ("prepare", "resume")]
    assert turns == ["prepare", "resume"] * 3


async def test_a_save_during_a_pause_is_skipped() -> None:
    world = EngineHarness()
    async with world.engine.paused("weights"):
        skipped = await asyncio.wait_for(world.engine.save(), 1)
        assert skipped == Skipped(SkipReason.PAUSED, "weights")
        assert held(world) == [True] * 3


async def test_a_save_that_is_due_follows_the_pause_before_the_next_one() -> None:
    world = EngineHarness()
    engine = Engine(Config(snapshot_attempt_interval_s=10), world.store, world.everyone)
    async with engine.running():
        async with engine.paused("weights"):
            await asyncio.sleep(15)
        async with engine.paused("weights"):
            assert len(world.snapshots()) == 1


async def test_a_step_a_weight_update_and_their_snapshot_fit_in_one_exclusive_block() -> None:
    world = EngineHarness()
    async with world.engine.exclusive("step 7") as outcomes:
        with world.engine.hold_off("optimizer_commit"):
            async with world.engine.paused("weights"):
                assert held(world) == [True] * 3
    assert [type(outcome) for outcome in outcomes] == [Saved]


async def test_the_snapshot_of_exclusive_waits_for_the_pause_of_another_task() -> None:
    world = EngineHarness()
    async with world.engine.exclusive("step 7") as outcomes:
        other = asyncio.create_task(pausing(world, 10))
        await asyncio.sleep(1)
    assert other.done()
    assert isinstance(outcomes[0], Saved)


@pytest.mark.parametrize("what", ["exclusive", "paused", "restore", "close"])
async def test_calls_that_would_deadlock_are_refused_inside_the_block(what: str) -> None:
    world = EngineHarness()
    await world.engine.save()

    async def call() -> None:
        if what in ("restore", "close"):
            await getattr(world.engine, what)()
        else:
            async with getattr(world.engine, what)("more"):
                pass

    async with world.engine.paused("weights"):
        with pytest.raises(ValueError, match=rf"{what} inside of paused\(\) would wait for itself"):
            await asyncio.wait_for(asyncio.create_task(call()), 1)
        assert held(world) == [True] * 3
    await call()


async def test_a_pause_does_not_end_a_save_that_stays_paused() -> None:
    world = EngineHarness()
    await world.engine.save(then="stay_paused")
    with pytest.raises(ValueError, match=r"let_go\(\) first"):
        await pausing(world, 1)
    assert held(world) == [True] * 3


async def test_a_pause_is_refused_until_an_existing_snapshot_is_restored() -> None:
    old = EngineHarness()
    await old.engine.save()
    await old.engine.close()
    new = EngineHarness(disk=old.store.disk)
    with pytest.raises(ValueError, match=r"call restore\(\) before paused\(\)"):
        await pausing(new, 1)
    await new.engine.restore()
    await pausing(new, 1)


# -- the version of the weights --------------------------------------------------------------------


@pytest.mark.parametrize("away", [False, True])
async def test_the_new_version_is_sent_to_every_reachable_participant(away: bool) -> None:
    first, second = Labelling("first", away=away), Labelling("second")
    async with Engine(Config(), MemoryStore(), [first, second]).paused("weights") as pause:
        with pytest.raises(Refused, match="first") if away else contextlib.nullcontext():
            await pause.set_policy_version(7)
        assert second.heard == [("weights", 7)]
    assert pause.outcome.policy_version == 7
    with pytest.raises(ValueError, match="has ended"):
        await pause.set_policy_version(8)


@pytest.mark.parametrize("version", [-1, 1.0, True, "7", 1 << 63])
async def test_a_version_must_be_a_non_negative_64_bit_integer(version) -> None:
    async with EngineHarness().engine.paused("weights") as pause:
        with pytest.raises(ValueError, match="must be an int >= 0"):
            await pause.set_policy_version(version)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"why": ""}, "one line of at most 100"),
        ({"why": 7}, "one line of at most 100"),
        ({"why": "a\nb"}, "one line of at most 100"),
        ({"why": "w", "generations": "drop"}, "'freeze'"),
        ({"why": "w", "timeout_s": 0}, "^timeout_s must be between"),
        ({"why": "w", "timeout_s": "soon"}, "^timeout_s must be seconds"),
    ],
)
async def test_bad_arguments_are_refused_before_any_participant_is_called(given, said: str) -> None:
    world = EngineHarness()
    with pytest.raises(ValueError, match=said):
        async with world.engine.paused(**given):
            pytest.fail("the block ran")
    assert world.gym.hooks() == []
