"""The engine as a trainer uses it: timer, failure limit, locks, anchors and invalid arguments."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import pytest
from attrs import evolve

from quiesce import (
    Aborted,
    AbortReason,
    Anchor,
    AsyncBarrier,
    Attempt,
    Cause,
    Config,
    Engine,
    InvariantError,
    MemoryStore,
    Participant,
    Saved,
    SaveOutcome,
    Skipped,
    SkipReason,
    TooManyFailures,
    Unresolved,
)
from quiesce.checks.memory import Fault, MemoryParticipant
from quiesce.checks.virtual_time import run
from quiesce.engine.failures import FailureCounter
from quiesce.monitoring.watch import outcome_to_json
from quiesce.storage.format.manifest import decode

EVERY_S = 10.0
CONFIG = Config(snapshot_attempt_interval_s=EVERY_S, lease_s=30, renew_every_s=5)


def new(config: Config = CONFIG, **more: Any) -> tuple[Engine, MemoryParticipant, MemoryStore]:
    participant, store = MemoryParticipant("sandboxes"), MemoryStore()
    return Engine(config, store, [participant], **more), participant, store


# -- the timer -------------------------------------------------------------------------------------


def test_the_timer_counts_from_the_end_of_the_last_attempt() -> None:
    async def main() -> None:
        engine, participant, store = new()
        participant.fault("drain", Fault.late(5))
        async with engine.running():
            await asyncio.sleep(EVERY_S + 5 + EVERY_S + 1)
        assert len(store.disk.snapshots) == 2
        await asyncio.sleep(5 * EVERY_S)
        assert len(store.disk.snapshots) == 2, "nothing goes on after leaving"

    run(main())


def test_without_an_interval_nothing_is_attempted() -> None:
    async def main() -> None:
        engine, _, store = new(Config())
        async with engine.running():
            await asyncio.sleep(1000)
        assert store.disk.snapshots == {}

    run(main())


def test_leaving_the_block_aborts_a_save_in_progress_and_releases_the_hold() -> None:
    async def main() -> None:
        engine, participant, store = new()
        participant.fault("drain", Fault.hang())
        async with engine.running():
            await asyncio.sleep(EVERY_S + 1)
            assert participant.is_held
        assert not participant.is_held
        assert store.disk.snapshots == {}

    run(main())


def test_a_bug_is_raised_in_the_trainer_and_cancels_its_body() -> None:
    """`running` behaves like a TaskGroup in this respect (S9)."""

    async def main() -> None:
        engine, participant, _ = new()
        participant.fault("commit", Fault.bug())
        with pytest.raises(ExceptionGroup) as raised:
            async with engine.running():
                await asyncio.sleep(10 * EVERY_S)
        assert [type(error) for error in raised.value.exceptions] == [InvariantError]
        assert not participant.is_held

    run(main())


def test_running_cannot_be_nested_but_can_be_entered_again() -> None:
    async def main() -> None:
        engine, _, store = new()
        async with engine.running():
            with pytest.raises(ValueError, match="running already"):
                async with engine.running():
                    pass
        async with engine.running():
            await asyncio.sleep(EVERY_S + 1)
        assert len(store.disk.snapshots) == 1

    run(main())


# -- the failure limit (S9) ------------------------------------------------------------------------


def test_consecutive_failures_on_the_trainers_side_are_raised() -> None:
    async def main() -> None:
        engine, _, store = new()
        store.faults.fail("seal", OSError(28, "No space left on device"), sticky=True)
        with pytest.raises(ExceptionGroup) as raised:
            async with engine.running():
                await asyncio.sleep(100 * EVERY_S)
        error = raised.value.exceptions[0]
        assert isinstance(error, TooManyFailures)
        assert "3 saves failed in a row" in str(error)
        assert "No space left on device" in str(error)

    run(main())


@pytest.mark.parametrize(
    "fault", [Fault.lost(), Fault.hang(), Fault.refuse()], ids=lambda f: f.kind
)
@pytest.mark.sampled(1)
def test_unavailable_servers_cause_only_warnings(
    fault: Fault, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        engine, participant, store = new()
        participant.fault("drain", *[fault] * 6)
        async with engine.running():
            await asyncio.sleep(7 * (EVERY_S + CONFIG.prepare_timeout_s + 10))
        assert len(store.disk.snapshots) > 0, "it went on to try"

    run(main())
    said = [text.partition(":")[0] for text in caplog.messages if "still in" not in text]
    assert said[:2] == ["no snapshot", "2 saves failed in a row"]


def test_the_log_has_each_outcome(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        engine, participant, _ = new()
        participant.fault("drain", Fault.refuse())
        await engine.save()
        await engine.save()

    with caplog.at_level("INFO", "quiesce"):
        run(main())
    failed, saved = (line for line in caplog.messages if "snapshot" in line)
    assert failed.startswith("no snapshot: a component refused in 'drain' by ")
    assert re.match(r"saved snapshot_\S+: rollouts were held for [0-9.]+ s", saved)


def test_repeated_skips_cause_a_warning_too(caplog: pytest.LogCaptureFixture) -> None:
    """A lost server aborts one save. Later saves are skipped until it confirms that it resumed."""

    async def main() -> None:
        engine, participant, _ = new()
        participant.fault("commit", Fault.lost())
        participant.fault("resume", *[Fault.lost()] * 20)
        async with engine.running():
            await asyncio.sleep(5 * (EVERY_S + CONFIG.release_timeout_s))

    run(main())
    said = "3 saves failed in a row: some servers have not confirmed that they resumed"
    assert said in caplog.text


def test_a_trainer_without_a_checkpoint_is_warned_that_nothing_is_saved(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        engine = Engine(CONFIG, MemoryStore(), [MemoryParticipant()], anchor=lambda: None)
        async with engine.running():
            await asyncio.sleep(4 * EVERY_S)

    run(main())
    assert "3 saves failed in a row: no trainer checkpoint exists" in caplog.text


AWAY = Aborted(Cause("drain", AbortReason.UNAVAILABLE, "gym", "away"), {})
STRAGGLER = Aborted(Cause("drain", AbortReason.TIMEOUT, None, "late"), {})
SLOW_DISK = Aborted(Cause("seal", AbortReason.TIMEOUT, None, "late"), {})
BAD_VALUE = Aborted(Cause("commit", AbortReason.BAD_VALUE, "loader", "a.json: x: nan"), {})
EXHAUSTED = Aborted(Cause("cut", AbortReason.EXHAUSTED, "data_plane", "MemoryError"), {})
SAVED = Saved("snapshot_000001-000001", True, {}, 0.0)
HELD_OFF = Skipped(SkipReason.HELD_OFF)
HANGING = Unresolved("snapshot_000001-000001", {})
STILL_HANGING = Skipped(SkipReason.PUBLISH_UNRESOLVED)


@pytest.mark.parametrize(
    ("outcomes", "raised"),
    [
        ([SLOW_DISK] * 2, False),
        ([SLOW_DISK] * 3, True),
        ([SLOW_DISK, AWAY, SLOW_DISK, HELD_OFF, STRAGGLER, SLOW_DISK], True),
        ([SLOW_DISK, SLOW_DISK, SAVED, SLOW_DISK, SLOW_DISK], False),
        ([BAD_VALUE, EXHAUSTED, BAD_VALUE], True),
        ([AWAY, STRAGGLER] * 9, False),
        ([HANGING, STILL_HANGING, STILL_HANGING], True),
    ],
)
def test_only_trainer_side_failures_count_and_a_snapshot_resets_the_count(
    outcomes: list[SaveOutcome], raised: bool
) -> None:
    failures = FailureCounter(limit=3)
    for outcome in outcomes:
        failures.check()
        failures.note(outcome)
    with pytest.raises(TooManyFailures) if raised else nullcontext():
        failures.check()


@pytest.mark.parametrize(
    ("outcome", "advice"),
    [
        (Aborted(Cause("seal", AbortReason.IO_ERROR, None, "full"), {}), "free space and mount"),
        (Skipped(SkipReason.NO_ROOM), "free space and mount"),
        (HANGING, "free space and mount"),
        (SLOW_DISK, "raise that step's timeout"),
        (BAD_VALUE, "Change that component"),
        (EXHAUSTED, "Add memory"),
        (AWAY, "restart it at the same address"),
        (Skipped(SkipReason.DATA_PLANE), "docs/reference/failures.md"),
        (Aborted(Cause("drain", AbortReason.REFUSED, "pool", "no", "busy"), {}), "failures.md"),
    ],
)
def test_the_first_failed_save_logs_a_warning_with_advice(
    outcome: SaveOutcome, advice: str, caplog: pytest.LogCaptureFixture
) -> None:
    FailureCounter(limit=3).note(outcome)
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert advice in record.getMessage()


def test_a_servers_full_disk_never_ends_the_trainer(caplog: pytest.LogCaptureFixture) -> None:
    """Only a failure to write to the trainer's own disk does.

    Even the first failure on a server logs a warning with advice.
    """

    async def main() -> None:
        engine, participant, _ = new()
        participant.fault("commit", *[Fault.refuse("io_error")] * 9)
        outcome = await engine.save()
        assert isinstance(outcome, Aborted)
        assert outcome.reason is AbortReason.IO_ERROR
        async with engine.running():
            await asyncio.sleep(9 * (EVERY_S + 10))
        assert isinstance(await engine.save(), Saved)

    run(main())
    (first, *_, last) = [text for text in caplog.messages if "io_error" in text]
    assert first.startswith("no snapshot: reading or writing failed in 'commit' by ")
    assert first.endswith(". Check that server's disk for free space and errors.")
    assert last.startswith("9 saves failed in a row")


def test_rollouts_left_out_of_a_snapshot_are_reported(caplog: pytest.LogCaptureFixture) -> None:
    late = dict.fromkeys(("p0_g0", "p0_g1", "p0_g2", "p0_g3"), "not_parked")
    facts = {"gym": {"restarts": late}, "sandboxes": {"restarts": {"p7_g2": "sandbox_broken"}}}
    failures = FailureCounter(limit=3)
    failures.note(evolve(SAVED, facts={"gym": {"restarts": {}}, "other": {"restarts": 4}}))
    assert caplog.text == ""
    failures.note(evolve(SAVED, facts=facts))
    assert caplog.messages == [
        "saved snapshot_000001-000001: rollouts were held for 0.0 s. Rollouts that were left out "
        "start over after a restore. Left out 4 (p0_g0, p0_g1, p0_g2, ...): one of its calls "
        "outlasted the save; the job's log names the server. "
        "Left out 1 (p7_g2): sandbox_broken."
    ]
    said = outcome_to_json(evolve(SAVED, facts=facts))
    assert said["left_out"] == {"not_parked": 4, "sandbox_broken": 1}


def test_a_trainer_that_is_never_ready_gets_advice_on_taking_a_snapshot(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """No single one of these outcomes is a failure, but a series means days without a snapshot."""
    moved = Aborted(Cause("cut", AbortReason.TRAINER_MOVED, None, "held off"), {})
    unneeded = [Skipped(SkipReason.NOTHING_CHANGED), Skipped(SkipReason.ATTEMPT_IN_PROGRESS)]
    failures = FailureCounter(limit=3)
    for outcome in (HELD_OFF, *unneeded, moved):
        failures.note(outcome)
    assert caplog.text == ""
    failures.note(Skipped(SkipReason.OPTIMIZER_COMMIT))
    assert "3 saves failed in a row: the trainer is committing" in caplog.text
    assert "engine.exclusive()" in caplog.text
    failures.check()


def test_a_snapshot_from_exclusive_also_resets_the_failure_count() -> None:
    async def main() -> None:
        engine, _, store = new()
        full = OSError(28, "No space left on device")
        async with engine.running():
            await asyncio.sleep(1)  # Stay between two of the timer's saves.
            for _ in range(4):
                for _ in range(CONFIG.max_consecutive_failures - 1):
                    store.faults.fail("seal", full)
                    await asyncio.sleep(EVERY_S)
                async with engine.exclusive("trainer_save") as outcomes:
                    pass
                assert isinstance(outcomes[0], Saved)

    run(main())


def test_a_full_root_also_raises_too_many_failures() -> None:
    async def main() -> None:
        engine, _, store = new()
        store.faults.fail("begin", OSError(28, "No space left on device"), sticky=True)
        with pytest.raises(ExceptionGroup) as raised:
            async with engine.running():
                await asyncio.sleep(100 * EVERY_S)
        assert raised.group_contains(TooManyFailures, match="No space left")

    run(main())


# -- one at a time (S8) ----------------------------------------------------------------------------


def test_exclusive_takes_a_snapshot_with_the_anchor_set_in_its_body() -> None:
    async def main() -> None:
        at = [Anchor(0, "first")]
        engine, _, store = new(anchor=lambda: at[0])
        async with engine.exclusive("trainer_save") as outcomes:
            assert await engine.save() == Skipped(SkipReason.ATTEMPT_IN_PROGRESS)
            at[0] = Anchor(1, "second")
        (outcome,) = outcomes
        assert isinstance(outcome, Saved)
        manifest = decode(store.disk.snapshots[outcome.snapshot]["manifest.json"])
        assert manifest.anchor == Anchor(1, "second")

    run(main())


def test_a_body_that_raises_gets_no_snapshot() -> None:
    async def main() -> None:
        engine, participant, store = new()
        with pytest.raises(OSError, match="disk"):
            async with engine.exclusive("trainer_save"):
                raise OSError("the trainer's disk")
        assert store.disk.snapshots == {}
        assert participant.hooks() == []
        assert isinstance(await engine.save(), Saved), "the lock is free again"

    run(main())


def test_exclusive_waits_for_a_save_in_progress() -> None:
    async def main() -> None:
        engine, participant, store = new()
        participant.fault("drain", Fault.late(5))
        save = asyncio.create_task(engine.save())
        await asyncio.sleep(1)
        async with engine.exclusive("trainer_save"):
            assert save.done()
        assert len(store.disk.snapshots) == 2

    run(main())


@pytest.mark.parametrize("what", ["restore", "close", "exclusive"])
def test_a_call_that_would_deadlock_inside_exclusive_is_refused(what: str) -> None:
    async def main() -> None:
        engine, _, _ = new()
        with pytest.raises(ValueError, match=f"{what} inside of exclusive"):
            async with engine.exclusive("trainer_save"):
                if what == "exclusive":
                    async with engine.exclusive("again"):
                        pass
                else:
                    await getattr(engine, what)()

    run(main())


def test_hold_off_during_a_cut_aborts_the_save_unless_there_is_a_barrier() -> None:
    """Otherwise the snapshot would hold only part of the changes made inside `hold_off`."""

    async def main() -> None:
        in_cut, go = asyncio.Event(), asyncio.Event()

        class Books(Participant):
            name = "books"

            async def cut(self, attempt: Attempt) -> None:
                in_cut.set()
                await go.wait()

        for barrier, expected in ((None, Aborted), (AsyncBarrier(), Saved)):
            in_cut.clear()
            go.clear()
            engine = Engine(CONFIG, MemoryStore(), [Books()], barrier=barrier)
            save = asyncio.create_task(engine.save())
            await in_cut.wait()
            with engine.hold_off("step"):
                pass
            go.set()
            outcome = await save
            assert isinstance(outcome, expected)
            if isinstance(outcome, Aborted):
                assert outcome.reason is AbortReason.TRAINER_MOVED

    run(main())


# -- anchors ---------------------------------------------------------------------------------------


def test_restore_returns_the_anchor_of_the_snapshot() -> None:
    """The anchor tells the trainer which weights to load (R6)."""

    async def main() -> None:
        engine, participant, store = new(anchor=lambda: Anchor(7, "digest"))
        await engine.save()
        await engine.close()
        again = Engine(CONFIG, MemoryStore(store.disk), [participant])
        assert (await again.restore()).anchor == Anchor(7, "digest")

    run(main())


def test_pruning_keeps_the_newest_snapshot_of_each_anchor_that_is_kept() -> None:
    async def main() -> None:
        at, kept = [0], [0]
        store, participant = MemoryStore(), MemoryParticipant("sandboxes")
        engine = Engine(
            Config(keep_latest=1),
            store,
            [participant],
            anchor=lambda: Anchor(at[0], "w"),
            kept_anchors=lambda: kept,
        )
        taken: dict[int, list[str]] = {}
        for step in (0, 0, 1, 2, 2):
            at[0] = step
            outcome = await engine.save()
            assert isinstance(outcome, Saved)
            taken.setdefault(step, []).append(outcome.snapshot)
        assert sorted(store.disk.snapshots) == [taken[0][-1], taken[2][-1]]
        kept.remove(0)
        await engine.save()
        assert len(store.disk.snapshots) == 1

    run(main())


@pytest.mark.parametrize("keep_latest", [1, 3])
def test_keep_latest_sets_the_number_of_retained_snapshots(keep_latest: int) -> None:
    async def main() -> None:
        engine, _, store = new(Config(keep_latest=keep_latest))
        for _ in range(5):
            await engine.save()
        assert len(store.disk.snapshots) == keep_latest

    run(main())


def test_kept_anchors_must_be_step_numbers() -> None:
    async def main() -> None:
        engine, _, _ = new(kept_anchors=lambda: ["step_3"])
        with pytest.raises(ValueError, match=r"trainer steps \(ints\), not 'step_3'"):
            await engine.save()

    run(main())


@pytest.mark.parametrize("step", [None, -1, 1.5, True, "3"])
def test_an_anchor_needs_a_step(step: Any) -> None:
    with pytest.raises(ValueError, match=r"Anchor\.step must be an int"):
        Anchor(step, "digest")


def test_the_anchor_function_must_return_an_anchor() -> None:
    async def main() -> None:
        engine, participant, _ = new(anchor=lambda: {"step": 3})
        with pytest.raises(ValueError, match=r"anchor must return an Anchor\(step, fingerprint\)"):
            await engine.save()
        assert participant.hooks() == []

    run(main())


# -- wrong parts -----------------------------------------------------------------------------------


class Sync(Participant):
    name = "sync"

    def commit(self, attempt: Attempt) -> None:  # type: ignore[override]
        pass


class Nameless(Participant):
    pass


def named(name: str, **more: Any) -> MemoryParticipant:
    return MemoryParticipant(name, **more)


def wrong_parts() -> Iterator[tuple[str, dict[str, Any], str]]:
    yield "no config", {"config": {"lease_s": 3}}, r"Use Config\.from_mapping"
    yield "a path", {"store": "/tmp/root"}, r"use FolderStore\('/tmp/root'\)"
    yield "no store", {"store": object()}, "object is not a store"
    yield "no barrier", {"barrier": object()}, r"without cut\(\)"
    yield "an anchor", {"anchor": Anchor(1, "w")}, "anchor must be a function"
    yield "a list of anchors", {"kept_anchors": [1]}, "kept_anchors must be a function"
    yield "a class", {"participants": [MemoryParticipant]}, "instance of a Participant"
    yield "no name", {"participants": [Nameless()]}, r"Nameless\.name is None"
    yield "a bad name", {"participants": [named("a/b")]}, "name is 'a/b'"
    yield "a bad step", {"participants": [named("a", restore_step="x")]}, "restore_step is 'x'"
    yield "not async", {"participants": [Sync()]}, "write `async def commit`"
    yield "two of a name", {"participants": [named("one"), named("one")]}, "rename one of them"
    yield "unknown", {"participants": [named("a", calls={"gmy"})]}, "'gmy'.* are: a"
    circle = [named("a", calls={"b"}), named("b", calls={"a"})]
    yield "a circle", {"participants": circle}, "in a circle: a, b"


@pytest.mark.parametrize(
    ("change", "why"), [w[1:] for w in wrong_parts()], ids=[w[0] for w in wrong_parts()]
)
def test_invalid_arguments_are_rejected_at_once_with_advice(
    change: dict[str, Any], why: str
) -> None:
    parts: dict[str, Any] = {"config": CONFIG, "store": MemoryStore(), "participants": [named("a")]}
    with pytest.raises(ValueError, match=why):
        Engine(**(parts | change))


def test_a_save_on_a_used_root_before_the_first_restore_is_refused_with_advice() -> None:
    """Otherwise the existing snapshots, never restored, would be silently forgotten (F6.3)."""

    async def main() -> None:
        engine, participant, store = new()
        await engine.save()
        await engine.close()
        again = Engine(CONFIG, MemoryStore(store.disk), [participant])
        with pytest.raises(ValueError, match=r"call Engine\.restore\(\) before the first save"):
            await again.save()
        assert not participant.is_held
        await again.restore()
        assert isinstance(await again.save(), Saved)

    run(main())
