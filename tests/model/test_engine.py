"""The outcome of each failure in the real engine, with in-memory participants on virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Literal

import pytest
from attrs import evolve

from quiesce.checks.memory import Fault, MemoryParticipant, _Call
from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import (
    Aborted,
    AbortReason,
    Anchor,
    InvariantError,
    NotReleased,
    Restored,
    Saved,
    Skipped,
    SkipReason,
    Unresolved,
)
from quiesce.fsm.ports.participant import Attempt, Restore
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.fsm.tables.save import SAVE, SAVE_RELEASE_AT_CUT
from quiesce.storage.memory.store import MemoryStore
from tests.harness.engine import CONFIG, EngineHarness, saved_world
from tests.tables import way

HOOKS = ("prepare", "drain", "commit")


def order(everyone: Iterable[MemoryParticipant], hook: str) -> list[str]:
    calls = [
        (at, i, participant.name)
        for i, participant in enumerate(everyone)
        for h, at in participant.log
        if h == hook
    ]
    return [name for _, _, name in sorted(calls)]


async def test_a_save_publishes_a_snapshot_and_releases_all_participants() -> None:
    world = EngineHarness()
    world.gym.work("turn 1")
    outcome = await world.engine.save()
    assert isinstance(outcome, Saved)
    assert world.snapshots() == [outcome.snapshot]
    assert outcome.durable
    assert outcome.facts["gym"] == {"items": 1}
    assert list(outcome.phases) == [state.step for state in way(SAVE)]
    world.assert_all_run()
    world.assert_nothing_left()


class CopiesAhead(MemoryParticipant):
    async def precopy(self, attempt: Attempt) -> None:
        async with _Call(self, "precopy"):
            pass


class CopiesSlowly(MemoryParticipant):
    async def precopy(self, attempt: Attempt) -> None:
        await asyncio.sleep(self.takes_s)


@pytest.mark.parametrize(
    ("repeats", "others_s", "expected"), [(True, 1.0, 2), (True, 0.1, 1), (False, 1.0, 1)]
)
async def test_a_precopy_that_ended_long_before_the_others_is_repeated(repeats, others_s, expected):
    quick, slow = CopiesAhead("quick"), CopiesSlowly("slow")
    quick.repeats_precopy, slow.takes_s = repeats, others_s
    assert isinstance(await SnapshotEngine(CONFIG, MemoryStore(), [quick, slow]).save(), Saved)
    assert quick.hooks().count("precopy") == expected


@pytest.mark.parametrize("fault", [Fault.refuse(), Fault.fail(), Fault.hang()], ids=str)
async def test_a_failed_precopy_does_not_abort_the_save(fault: Fault) -> None:
    """The save continues without it, and it is not blamed for a later failure (H11)."""
    participant = CopiesAhead("sandboxes")
    engine = SnapshotEngine(CONFIG, MemoryStore(), [participant])
    participant.fault("precopy", fault, fault)
    assert isinstance(await engine.save(), Saved)
    assert participant.hooks()[:2] == ["precopy", "prepare"]
    participant.fault("commit", Fault.refuse("no_space"))
    outcome = await engine.save()
    assert isinstance(outcome, Aborted)
    assert (outcome.cause.step, outcome.cause.code) == ("commit", "no_space")


@pytest.mark.parametrize("hook", HOOKS)
@pytest.mark.parametrize("who", ["controller", "gym", "data_plane"])
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (Fault.refuse("busy"), AbortReason.REFUSED),
        (Fault.fail(), AbortReason.IO_ERROR),
        (Fault.hang(), AbortReason.TIMEOUT),
        (Fault.lost(), AbortReason.UNAVAILABLE),
    ],
    ids=lambda value: getattr(value, "kind", ""),
)
async def test_every_failure_before_publish_aborts(
    hook: str, who: str, fault: Fault, reason: AbortReason
) -> None:
    """Any failure in any step aborts, publishes nothing and releases all participants (S1, S6)."""
    world = EngineHarness()
    getattr(world, who).fault(hook, fault)
    outcome = await world.engine.save()
    assert isinstance(outcome, Aborted)
    assert outcome.reason is reason
    assert outcome.cause.step == hook
    assert outcome.unreleased == {}
    assert world.snapshots() == []
    world.assert_all_run()
    world.assert_nothing_left()
    assert isinstance(await world.engine.save(), Saved), "the next attempt succeeds"


@pytest.mark.parametrize("hook", HOOKS)
async def test_a_bug_is_raised_after_all_participants_are_released(hook: str) -> None:
    """An unexpected exception in a hook reaches the caller as an InvariantError (S9)."""
    world = EngineHarness()
    world.gym.fault(hook, Fault.bug())
    with pytest.raises(InvariantError, match="ZeroDivisionError"):
        await world.engine.save()
    world.assert_all_run()
    world.assert_nothing_left()


async def test_a_lost_hold_aborts_the_save() -> None:
    """The server restarts during the save, and the next lease renewal reveals that (S4)."""
    world = EngineHarness()
    world.data_plane.fault("drain", Fault.late(12))
    save = asyncio.create_task(world.engine.save())
    await asyncio.sleep(1)
    world.gym.crash()
    outcome = await save
    assert isinstance(outcome, Aborted)
    assert outcome.reason is AbortReason.HOLD_LOST
    assert world.snapshots() == []
    world.assert_all_run()


async def test_a_participant_that_changes_after_its_commit_aborts_the_save() -> None:
    """The check after the cut detects the change (S4)."""
    world = EngineHarness()
    world.data_plane.fault("commit", Fault.late(2))
    save = asyncio.create_task(world.engine.save())
    await asyncio.sleep(1)
    world.gym.move("a late row")
    outcome = await save
    assert isinstance(outcome, Aborted)
    assert outcome.reason is AbortReason.HOLD_LOST
    assert world.snapshots() == []


async def test_a_hold_lost_after_the_cut_does_not_lengthen_the_reported_pause() -> None:
    """The save still succeeds, and the time before the loss is counted only once (S4)."""
    world = EngineHarness()
    publish = world.store.faults.next_publish(held=True)
    save = asyncio.create_task(world.engine.save())
    await publish.reached.wait()
    world.gym.crash()
    await asyncio.sleep(2 * CONFIG.renew_every_s)
    publish.release()
    outcome = await save
    assert isinstance(outcome, Saved)
    assert outcome.pause_s == pytest.approx(2 * CONFIG.renew_every_s)


async def test_callers_pause_first_and_callees_resume_first() -> None:
    """Participants pause in call order, and resume in the reverse order (S5)."""
    world = EngineHarness()
    for participant in world.everyone:
        participant.fault("prepare", Fault.late(1))
        participant.fault("resume", Fault.late(1))
    await world.engine.save()
    assert order(world.everyone, "prepare") == ["controller", "gym", "data_plane"]
    assert order(world.everyone, "resume") == ["data_plane", "gym", "controller"]


@pytest.mark.parametrize("release_at", ["publish", "cut"])
async def test_unresponsive_participants_do_not_keep_the_controller_paused(
    release_at: Literal["publish", "cut"],
) -> None:
    """All ranks share the time of one release round. The controller is last, with no lease (S6)."""
    world = EngineHarness(evolve(CONFIG, resume_attempts=1, release_at=release_at))
    for participant in (world.gym, world.data_plane):
        participant.fault("resume", Fault.hang())
    outcome = await world.engine.save()
    assert isinstance(outcome, Saved)
    assert outcome.unreleased.keys() == {"gym", "data_plane"}
    assert not world.controller.is_held
    assert isinstance(await world.engine.save(), Saved), "preflight releases the others"


async def test_every_resume_hook_sees_its_own_time_limit() -> None:
    """A hook that is cancelled cannot report which servers are unresponsive, so it needs its limit.

    This also applies when preflight retries the release, long after the step's own deadline.
    """
    limits: list[float] = []

    class Slow(MemoryParticipant):
        async def resume(self, attempt: Attempt | Restore) -> None:
            limits.append(attempt.remaining_s())
            await asyncio.sleep(attempt.remaining_s() - 0.5)
            raise NotReleased(frozenset({"server-3"}))

    config = evolve(CONFIG, resume_attempts=2)
    engine = SnapshotEngine(config, MemoryStore(), [Slow("gym")])
    outcome = await engine.save()
    assert isinstance(outcome, Saved)
    assert outcome.unreleased == {"gym": frozenset({"server-3"})}
    await asyncio.sleep(1000)
    skipped = await engine.save()
    assert skipped == Skipped(SkipReason.RELEASE_PENDING, "server-3")
    assert limits == [pytest.approx(config.resume_timeout_s)] * 3


async def test_a_hanging_publish_releases_the_rollouts_and_resolves_later() -> None:
    """The hold has a deadline, but the rename does not (S2)."""
    world = EngineHarness()
    publish = world.store.faults.next_publish(held=True)
    outcome = await world.engine.save()
    assert isinstance(outcome, Unresolved)
    world.assert_all_run()
    assert await world.engine.save() == Skipped(SkipReason.PUBLISH_UNRESOLVED)
    publish.release()
    await asyncio.sleep(1)
    assert world.snapshots() == [outcome.snapshot]
    assert isinstance(await world.engine.save(), Saved)


async def test_a_failed_release_stays_pending_and_is_retried_before_the_next_save() -> None:
    world = EngineHarness()
    world.gym.fault("resume", *[Fault.refuse("away")] * (CONFIG.resume_attempts + 1))
    outcome = await world.engine.save()
    assert isinstance(outcome, Saved)
    assert outcome.unreleased == {"gym": frozenset({"gym"})}
    again = await world.engine.save()
    assert again == Skipped(SkipReason.RELEASE_PENDING, "gym: gym was told to refuse resume")
    assert isinstance(await world.engine.save(), Saved), "the retry reached it"


async def test_a_skipped_save_calls_no_participant() -> None:
    """The engine decides to skip before it calls any hook (S7)."""
    world = EngineHarness()
    with world.engine.hold_off("optimizer_commit"):
        assert await world.engine.save() == Skipped(SkipReason.OPTIMIZER_COMMIT, "optimizer_commit")
    with world.engine.hold_off("evaluation"):
        assert await world.engine.save() == Skipped(SkipReason.HELD_OFF, "evaluation")
    world.store.faults.fail("begin", OSError(28, "No space left on device"))
    skipped = await world.engine.save()
    assert isinstance(skipped, Skipped)
    assert skipped.reason is SkipReason.NO_ROOM
    assert [participant.hooks() for participant in world.everyone] == [[], [], []]


async def test_a_snapshot_belongs_to_the_checkpoint_of_its_cut() -> None:
    """A trainer that writes checkpoints faster than a drain takes still gets snapshots (R6)."""
    world, seen = EngineHarness(), list[Anchor | None]()

    class Books(MemoryParticipant):
        async def cut(self, attempt: Attempt) -> None:
            seen.append(attempt.anchor)

    def anchor() -> Anchor:
        return Anchor(int(asyncio.get_running_loop().time()), "a step each second")

    everyone = (*world.everyone, Books("books"))
    engine = SnapshotEngine(CONFIG, world.store, everyone, anchor=anchor)
    world.gym.fault("drain", Fault.late(5))
    assert isinstance(await engine.save(), Saved)
    assert seen == [Anchor(5, "a step each second")]
    assert (await engine.restore()).anchor == seen[0]


async def test_without_a_checkpoint_at_the_cut_the_attempt_aborts() -> None:
    world = EngineHarness()
    at: list[Anchor | None] = [Anchor(1, "one")]
    engine = SnapshotEngine(CONFIG, world.store, world.everyone, anchor=lambda: at[0])
    world.gym.fault("drain", Fault.late(5))
    save = asyncio.create_task(engine.save())
    await asyncio.sleep(1)
    at[0] = None
    outcome = await save
    assert isinstance(outcome, Aborted)
    assert outcome.reason is AbortReason.TRAINER_MOVED
    world.assert_all_run()


async def test_a_save_without_an_anchor_is_skipped() -> None:
    world = EngineHarness()
    engine = SnapshotEngine(CONFIG, world.store, world.everyone, anchor=lambda: None)
    assert await engine.save() == Skipped(SkipReason.NO_TRAINER_ANCHOR)


async def test_saves_are_skipped_while_a_timed_out_cut_is_still_running() -> None:
    """A thread cannot be stopped, so the barrier is released and saves wait for its end (S3)."""
    world = EngineHarness(EngineConfig(cut_timeout_s=5))
    loop = asyncio.get_running_loop()
    ended = loop.create_future()  # This simulates a running thread, which cannot be cancelled.
    loop.run_in_executor = lambda *_: ended  # type: ignore[method-assign]

    class Stuck(MemoryParticipant):
        async def cut(self, attempt: object) -> None:
            await attempt.in_thread(lambda: None)  # type: ignore[attr-defined]

    engine = SnapshotEngine(world.engine.config, world.store, [Stuck("data_plane")])
    outcome = await engine.save()
    assert isinstance(outcome, Aborted)
    assert outcome.reason is AbortReason.TIMEOUT
    assert await engine.save() == Skipped(
        SkipReason.PREVIOUS_CUT_RUNNING, "a thread of a saved component"
    )
    ended.set_result(None)
    await asyncio.sleep(0)
    assert not isinstance(await engine.save(), Skipped)


async def test_release_at_cut_releases_the_participants_before_sealing() -> None:
    """Participants run again during the publish, and a failed seal still aborts the save (S10)."""
    world = EngineHarness(EngineConfig(release_at="cut"))
    publish = world.store.faults.next_publish(held=True)
    save = asyncio.create_task(world.engine.save())
    await publish.reached.wait()
    world.assert_all_run()
    publish.release()
    outcome = await save
    assert isinstance(outcome, Saved)
    assert list(outcome.phases) == [state.step for state in way(SAVE_RELEASE_AT_CUT)]

    world.store.faults.fail("seal", OSError(5, "Input/output error"))
    outcome = await world.engine.save()
    assert isinstance(outcome, Aborted)
    assert outcome.reason is AbortReason.IO_ERROR
    world.assert_nothing_left()


# -- restore -----------------------------------------------------------------------------------


async def test_a_restore_loads_the_saved_state() -> None:
    old = await saved_world({"gym": ["turn 1", "turn 2"], "data_plane": ["row"]})
    old.gym.work("turn 3, after the snapshot")
    old.store.crash()
    new = EngineHarness(disk=old.store.disk)
    restored = await new.engine.restore()
    assert isinstance(restored, Restored)
    assert restored.snapshot == old.snapshots()[0]
    assert new.gym.items == ["turn 1", "turn 2"]
    assert new.data_plane.items == ["row"]
    new.assert_all_run()


@pytest.mark.parametrize("who", ["controller", "gym", "data_plane"])
@pytest.mark.parametrize("hook", ["fence", "restore"])
@pytest.mark.parametrize(
    "fault", [Fault.refuse(), Fault.hang(), Fault.lost()], ids=lambda f: f.kind
)
async def test_a_restore_that_fails_activates_nothing(who: str, hook: str, fault: Fault) -> None:
    """A restore is all or nothing, and the next restore still loads the saved state (R1, R5)."""
    old = await saved_world({"gym": ["turn 1"], "data_plane": ["row"]})
    old.store.crash()
    new = EngineHarness(disk=old.store.disk)
    for participant in new.everyone:
        participant.work("what lived before")
    getattr(new, who).fault(hook, fault)
    with pytest.raises(Exception, match="rolled back"):
        await new.engine.restore()
    assert [participant.items for participant in new.everyone] == [["what lived before"]] * 3
    assert [participant.staged for participant in new.everyone] == [None] * 3
    new.assert_all_run()
    await new.engine.restore()
    assert new.gym.items == ["turn 1"]
    assert new.data_plane.items == ["row"]
