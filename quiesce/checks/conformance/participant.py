"""The tests of the conformance suite for participants."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hashlib
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal
from unittest.mock import patch

import pytest

from quiesce.checks.conformance import rules
from quiesce.checks.conformance.bench import (
    Bench,
    Benches,
    lose,
    on_bench,
    on_disk,
    refuse,
)
from quiesce.checks.conformance.plugin import ConformanceBase, skip_because
from quiesce.fsm.ports.outcome import Aborted, Refused, Saved, SaveOutcome, SnapshotRejected
from quiesce.fsm.ports.participant import Attempt
from quiesce.fsm.ports.store import PartWriter
from quiesce.storage.folder.reader import open_snapshot, read_manifest, verify_snapshot
from quiesce.storage.format import names
from quiesce.storage.format.names import is_append_only
from quiesce.util.errors import QuiesceError

SAVE_STEPS = ("pause", "prepare", "drain", "commit", "cut")
How = Literal["refused by another", "answer lost", "cancelled"]
HOW: tuple[How, ...] = ("refused by another", "answer lost", "cancelled")
# Short enough to wait for on the real clock, long enough for a message to arrive in.
SHORT: dict[str, Any] = {"lease_s": 0.4, "renew_every_s": 0.1}
RENEWED: dict[str, Any] = {"lease_s": 1.0, "renew_every_s": 0.1}
# Longer times, for when a busy machine makes the renewals late.
RENEWED_LATE: dict[str, Any] = {"lease_s": 4.0, "renew_every_s": 0.4}
RESTORE_STEPS = ("fence", "restore", "reconcile")
Who = Literal["another", "itself"]
WHO: tuple[Who, ...] = ("another", "itself")


class Conformance(ConformanceBase):
    """A pytest suite that checks a `Participant`.

    Subclass it in a test file, and implement `make`, `work`, `observe` and `is_held`. To skip a
    rule that does not apply, set its attribute to the reason.

    Attributes:
        no_hold: Why nothing needs to be paused between `prepare` and `resume`.
        no_lease: Why it needs no lease, such as `IN_PROCESS`.
        no_fence: Why it needs no fencing, such as `IN_PROCESS`.
        no_hand_over: Why its restore is never finished by another process.
        no_staging: Why `restore` applies the saved state at once, for `rollback` to undo.
        fresh_only: Why it can be restored only into a new instance.
        virtual_time: Set it to True to use a simulated clock and keep snapshots in memory. The
            participant must use no threads, sockets or files that others write.
        folder: An empty folder for the current test. The snapshot root is inside it.
    """

    # -- saving (specs/save.md) ------------------------------------------------------------------

    @on_bench
    async def test_work_can_be_observed(self, benches: Benches) -> None:
        """Check that the suite's `work` changes the value that its `observe` returns."""
        bench = await benches.start()
        before = await bench.observe()
        await bench.work(1)
        rules.VISIBLE.must(await bench.observe() != before, before)

    @on_bench
    async def test_name_and_version(self, benches: Benches) -> None:
        """Check that `name` is a valid folder name and `format_version` a positive integer."""
        participant = (await benches.start()).participant
        version = participant.format_version
        try:
            good = len(names.split_path(participant.name)) == 1
        except (ValueError, TypeError):
            good = False
        rules.NAME.must(good and type(version) is int and version >= 1, (participant.name, version))

    @on_bench
    async def test_describe_is_stable(self, benches: Benches) -> None:
        """Check that `describe` returns the same value after work and after a restart."""
        bench = await benches.start()
        first = await bench.participant.describe()
        await bench.work(1)
        rules.DESCRIBE.must(await bench.participant.describe() == first, first)
        bench = await benches.replace()
        again = await bench.participant.describe()
        rules.DESCRIBE.must(again == first, rules.describe_difference(again, first))

    @on_bench
    async def test_a_save_changes_nothing(self, benches: Benches) -> None:
        """Check that the participant has the same state after a save, and accepts work again."""
        bench = await benches.start()
        await bench.work(1)
        before = await bench.observe()
        await bench.saved()
        await bench.assert_state(rules.HARMLESS, before)
        await bench.assert_running(2)

    @pytest.mark.parametrize("step", SAVE_STEPS)
    @pytest.mark.parametrize("how", HOW)
    @on_bench
    async def test_abort_from_every_phase(self, benches: Benches, step: str, how: How) -> None:
        """Check that a save that fails at any step leaves the state intact and work possible."""
        bench = await benches.start()
        if how != "refused by another" and not bench.proxy.has(step):
            pytest.skip(f"it has no hook {step!r}")
        await bench.work(1)
        before = await bench.observe()
        outcome = await _run_failing_save(bench, step, how)
        _check_outcome(outcome, how)
        await bench.assert_state(rules.UNCHANGED, before)
        await bench.assert_running(2)
        await self._assert_next_save_is_intact(benches, bench)

    @on_bench
    async def test_a_repeated_release_changes_nothing(self, benches: Benches) -> None:
        """Check that calling `resume` again after a save neither fails nor changes the state."""
        bench = await benches.start()
        await bench.work(1)
        bench.proxy.twice = {"resume"}
        outcome = await bench.save()
        released = isinstance(outcome, Saved) and not outcome.unreleased
        rules.REPEATED_RELEASE.must(released, outcome)
        await bench.work(2)
        if "resume" not in bench.proxy.seen:
            pytest.skip("the engine never calls its `resume` hook")
        now = await bench.observe()
        await _redeliver(bench, "resume", rules.REPEATED_RELEASE)
        await bench.assert_state(rules.REPEATED_RELEASE, now)
        await bench.assert_running(3)

    @on_bench
    async def test_messages_may_arrive_twice(self, benches: Benches) -> None:
        """Check that saves and restores work when their hooks are each called twice."""
        skip_because(self.no_fence)
        bench = await benches.start()
        await bench.work(1)
        wanted = await bench.observe()
        bench.proxy.twice = {"pause", "prepare", "drain", "renew", "resume"}
        outcome = await bench.save()
        rules.REPEATED.must(not isinstance(outcome, Aborted), outcome)
        await bench.assert_state(rules.REPEATED, wanted)
        bench = await benches.replace()
        bench.proxy.twice = {"fence", "restore", "reconcile", "renew", "resume"}
        await bench.restored(rules.REPEATED)
        await bench.assert_state(rules.REPEATED, wanted)

    async def _assert_next_save_is_intact(self, benches: Benches, bench: Bench) -> None:
        """Assert that the save after a failed one is complete and can be restored."""
        wanted = await bench.observe()
        await bench.saved()
        left = [path.name for path in self.root.glob("tmp_*")]
        rules.SWEPT.must(not left, left)
        bench = await benches.replace()
        await bench.restored()
        await bench.assert_state(rules.ROUND_TRIP, wanted)

    # -- a snapshot describes one instant (S4) ---------------------------------------------------

    @on_bench
    async def test_held_from_prepare_to_resume(self, benches: Benches) -> None:
        """Check that the participant blocks work while its files are written, until `resume`."""
        skip_because(self.no_hold)
        bench, held = await benches.start(), dict[str, bool]()

        async def record(when: str) -> None:
            """Note under `when` whether the participant is paused."""
            held[when] = await bench.is_held()

        bench.proxy.after[bench.proxy.writes_in] = lambda: record("after it wrote its part")
        bench.proxy.before["resume"] = lambda: record("before its resume")
        await bench.work(1)
        await bench.saved()
        rules.HELD.must(len(held) == 2 and all(held.values()), held)
        rules.RELEASED.must(not await bench.is_held())

    @on_bench
    async def test_a_snapshot_is_of_one_instant(self, benches: Benches) -> None:
        """Check that work attempted during a save cannot make the snapshot inconsistent."""
        bench = await benches.start()
        await bench.work(1)
        seen: dict[str, Any] = {}
        tasks: list[asyncio.Task[None]] = []

        async def before() -> None:
            """Start work just before the state is written, and note the state."""
            tasks.append(await bench.work_while_paused(2))
            seen["written"] = await bench.observe()

        async def after() -> None:
            """Start more work just after the state is written."""
            tasks.append(await bench.work_while_paused(3))

        async def released() -> None:
            """Note the state just before the participant resumes."""
            seen["released"] = await bench.observe()

        bench.proxy.before[bench.proxy.writes_in] = before
        bench.proxy.after[bench.proxy.writes_in] = after
        bench.proxy.before["resume"] = released
        outcome = await bench.save()
        await _assert_work_finishes(bench, tasks)
        if isinstance(outcome, Aborted):
            return  # the participant noticed that its state had changed
        rules.SAVES.must(isinstance(outcome, Saved), outcome)
        if not self.no_hold:
            got = seen.get("released", seen["written"])
            rules.MOVED.must(
                got == seen["written"], rules.describe_difference(got, seen["written"])
            )
        bench = await benches.replace()
        await bench.restored()
        await bench.assert_state(rules.INSTANT, seen["written"])

    @on_bench
    async def test_work_that_came_as_it_closed_is_in_the_snapshot(self, benches: Benches) -> None:
        """Check that work that arrives as the pause begins is saved, or waits for its end.

        A participant that copies its state before it is paused misses some of that work.
        """
        skip_because(self.no_hold)
        bench = await benches.start()
        seen: dict[str, Any] = {}
        tasks: list[asyncio.Task[None]] = []

        async def closing() -> None:
            """Start work just as the participant is asked to pause."""
            tasks.append(asyncio.create_task(_work_repeatedly(bench)))

        async def closed() -> None:
            """Note the state just before it is written."""
            seen["written"] = await bench.observe()

        bench.proxy.before["pause"] = bench.proxy.before["prepare"] = closing
        bench.proxy.before[bench.proxy.writes_in] = closed
        outcome = await bench.save()
        await _assert_work_finishes(bench, tasks)
        if not isinstance(outcome, Saved):
            return  # the participant refuses to save while work is in flight
        bench = await benches.replace()
        await bench.restored()
        await bench.assert_state(rules.INSTANT, seen["written"])

    # -- a pause expires unless it is renewed (H3) -----------------------------------------------

    @on_bench
    async def test_a_hold_ends_with_its_lease(self, benches: Benches) -> None:
        """Check that the participant ends the pause by itself if the trainer dies during a save."""
        self._needs_lease()
        bench = await benches.start(**SHORT)
        await bench.work(1)
        bench.proxy.before["resume"] = lose
        attempt = asyncio.create_task(bench.save())

        async def die() -> None:
            """Cancel the save, as if the trainer had died."""
            attempt.cancel()

        bench.proxy.after["prepare"] = die
        await asyncio.wait({attempt})
        rules.LEASE.must(await bench.becomes_free())
        await bench.assert_running(2)

    @on_bench
    async def test_a_renewed_hold_stands(self, benches: Benches) -> None:
        """Check that a pause outlasts its timeout while the engine keeps calling `renew`."""
        self._needs_lease()

        async def outlasted(bench: Bench) -> SaveOutcome:
            """Run a save that lasts longer than one lease, and return its outcome."""
            held = []

            async def outlast() -> None:
                """Sleep for longer than one lease, and note whether it is still paused."""
                await asyncio.sleep(1.5 * bench.engine.config.lease_s)
                held.append(await bench.is_held())

            bench.peer.at["drain"] = outlast
            outcome = await bench.save()
            rules.RENEWED.must(held == [True] or isinstance(outcome, Aborted), outcome)
            return outcome

        bench = await benches.start(**RENEWED)
        await bench.work(1)
        if isinstance(await outlasted(bench), Saved):
            return
        outcome = await outlasted(await benches.restart(**RENEWED_LATE))
        rules.RENEWED.must(isinstance(outcome, Saved), outcome)

    @on_bench
    async def test_a_lapsed_hold_is_not_published(self, benches: Benches) -> None:
        """Check that a save aborts if the participant's pause timed out before it finished."""
        self._needs_lease()
        bench, free = await benches.start(**SHORT), []
        await bench.work(1)

        async def wait() -> None:
            """Wait until the unrenewed pause expires, then let renewals through again."""
            free.append(await bench.becomes_free())
            bench.proxy.drop.clear()

        bench.proxy.drop = {"renew"}
        bench.proxy.after["prepare"] = wait
        outcome = await bench.save()
        rules.LEASE.must(free == [True])
        rules.LAPSED.must(isinstance(outcome, Aborted), outcome)
        await bench.assert_running(2)

    @on_bench
    async def test_a_lapsed_restore_is_not_activated(self, benches: Benches) -> None:
        """Check that a restore fails, changing nothing, if the participant's pause timed out."""
        self._needs_lease()
        bench = await benches.start()
        await bench.work(1)
        await bench.saved()
        bench = await benches.replace(**SHORT)
        before, free = await bench.observe(), []

        async def wait() -> None:
            """Wait until the unrenewed pause expires, then let renewals through again."""
            free.append(await bench.becomes_free())
            bench.proxy.drop.clear()

        bench.proxy.drop = {"renew"}
        bench.proxy.after["restore"] = wait
        with contextlib.suppress(QuiesceError):
            found = await bench.restore()
            rules.LAPSED_RESTORE.must(False, found)
        # On a busy machine, the lease may have expired before `restore` was called.
        bench.proxy.drop.clear()
        rules.LEASE.must(free in ([], [True]) and await bench.becomes_free())
        await bench.assert_state(rules.LAPSED_RESTORE, before)
        await bench.assert_running(2)

    def _needs_lease(self) -> None:
        """Skip the test if the participant declares `no_hold` or `no_lease`."""
        skip_because(self.no_hold)
        skip_because(self.no_lease)

    # -- late and reordered messages (H1) --------------------------------------------------------

    @pytest.mark.parametrize("hook", ["prepare", "drain", "renew"])
    @on_bench
    async def test_a_late_message_of_a_save_does_not_hold(
        self, benches: Benches, hook: str
    ) -> None:
        """Check that a delayed call from a finished save does not pause the participant again."""
        self._needs_fence()
        bench = await benches.start()
        if not bench.proxy.has(hook):
            pytest.skip(f"it has no hook {hook!r}")
        old = []
        for number in (1, 2):
            await bench.work(number)
            await bench.saved()
            old.append(bench.proxy.seen["prepare"])
        for attempt in old:
            await _deliver_late(bench, hook, attempt)
            rules.LATE.must(not await bench.is_held(), hook)
        await bench.assert_running(3)

    @on_bench
    async def test_a_late_fence_of_a_restore_does_not_hold(self, benches: Benches) -> None:
        """Check that a delayed call from a finished restore does not pause the participant."""
        self._needs_fence()
        bench = await benches.start()
        await bench.work(1)
        await bench.saved()
        bench = await benches.replace()
        await bench.restored()
        if bench.proxy.has("fence"):
            await _deliver_late(bench, "fence", bench.proxy.seen["fence"])
        rules.LATE.must(not await bench.is_held(), "fence")
        await bench.assert_running(2)

    @on_bench
    async def test_a_release_may_overtake_its_prepare(self, benches: Benches) -> None:
        """Check that a `prepare` that arrives after its own `resume` pauses nothing."""
        self._needs_fence()
        bench = await benches.start()
        bench.proxy.before["prepare"] = lose
        outcome = await bench.save()
        assert isinstance(outcome, Aborted), outcome
        await _deliver_late(bench, "prepare", bench.proxy.seen["prepare"])
        rules.OVERTAKEN.must(not await bench.is_held())
        bench.proxy.before.clear()
        await bench.assert_running(1)
        await bench.saved()

    @on_bench
    async def test_a_late_release_leaves_a_newer_hold_alone(self, benches: Benches) -> None:
        """Check that a delayed `resume` of an earlier save does not end the current pause."""
        self._needs_fence()
        bench = await benches.start()
        await bench.work(1)
        await bench.saved()
        old, held = bench.proxy.seen["resume"], []

        async def late() -> None:
            """Deliver the earlier save's `resume`, and note whether it is still paused."""
            await _deliver_late(bench, "resume", old)
            held.append(await bench.is_held())

        await bench.work(2)
        bench.proxy.after["prepare"] = late
        await bench.save()
        rules.LATE_RELEASE.must(held == [True], held)
        await bench.assert_running(3)

    @on_bench
    async def test_a_newer_attempt_takes_over(self, benches: Benches) -> None:
        """Check that a restarted trainer can save although the old one never called `resume`."""
        self._needs_fence()
        bench = await benches.start()
        await bench.work(1)
        bench.proxy.before["resume"] = lose
        await bench.save()
        rules.HELD.must(await bench.is_held())
        bench = await benches.restart()
        await bench.engine.open()
        await bench.store.restored(None)
        outcome = await bench.save()
        rules.NEWER.must(isinstance(outcome, Saved), outcome)
        await bench.assert_running(2)

    def _needs_fence(self) -> None:
        """Skip the test if the participant declares `no_hold` or `no_fence`."""
        skip_because(self.no_hold)
        skip_because(self.no_fence)

    # -- durable, complete and immutable files (specs/folder.md) ---------------------------------

    @on_disk
    async def test_the_part_is_on_the_disk_when_it_is_answered(self, benches: Benches) -> None:
        """Check that the participant's files are fsynced before its writing hook returns."""
        bench, unsynced = await benches.start(), list[str]()
        await bench.work(1)
        with _fsyncs() as synced:

            async def record() -> None:
                """Collect the participant's files and folders that have not been fsynced."""
                (draft,) = self.root.glob("tmp_*")
                part = draft / bench.participant.name
                files = [path for path in part.rglob("*") if not path.is_dir()]
                # A folder that has only folders may have no writer. The seal fsyncs it (F1.2).
                below = sorted({*files, *(path.parent for path in files)})
                unsynced.extend(str(p.relative_to(draft)) for p in below if not synced.has(p))

            bench.proxy.after[_writing_hook(bench)] = record
            await bench.saved()
        rules.FSYNC.must(not unsynced, ", ".join(unsynced))

    @on_disk
    async def test_the_manifest_describes_its_files(self, benches: Benches) -> None:
        """Check that the participant wrote files, and that they match the manifest's checksums."""
        snapshot = await self._snapshot(await benches.start())
        try:
            manifest = verify_snapshot(snapshot)
        except SnapshotRejected as error:
            rules.DIGESTS.must(False, error)
            raise
        prefix = f"{self._name}/"
        inside = [entry.path for entry in manifest.files if entry.path.startswith(prefix)]
        rules.INSIDE.must(bool(inside), [entry.path for entry in manifest.files])

    @on_disk
    async def test_a_snapshot_stays_as_it_was_published(self, benches: Benches) -> None:
        """Check that later work and saves do not modify the files of a published snapshot."""
        bench = await benches.start()
        snapshot = await self._snapshot(bench)
        before = _file_digests(snapshot)
        await bench.work(2)
        await bench.saved()
        changed = sorted(dict(before.items() ^ _file_digests(snapshot).items()))
        rules.STAYS.must(not changed, ", ".join(changed))

    @on_bench
    async def test_a_full_disk_is_no_snapshot(self, benches: Benches) -> None:
        """Check that a save aborts if the disk is full when the participant writes its files."""
        bench, requested, part = await benches.start(), list[str](), Attempt.part

        def full(attempt: Attempt) -> PartWriter:
            """Replace `Attempt.part`, raising ENOSPC for the participant under test."""
            if attempt.participant != bench.participant.name:
                return part(attempt)
            requested.append(attempt.participant)
            raise OSError(errno.ENOSPC, "the conformance suite simulates a full disk")

        await bench.work(1)
        with patch.object(Attempt, "part", full):
            outcome = await bench.save()
        if not requested:
            pytest.skip(
                "it does not call `attempt.part()`, because other processes write its files"
            )
        rules.WRITE_ERROR.must(isinstance(outcome, Aborted), outcome)
        await bench.assert_running(2)

    @on_disk
    async def test_a_restore_leaves_the_snapshot_untouched(self, benches: Benches) -> None:
        """Check that restoring, and working afterwards, do not modify the snapshot's files."""
        snapshot = await self._snapshot(await benches.start())
        before = _file_digests(snapshot)
        for _ in range(2):
            bench = await benches.replace()
            await bench.restored()
            await bench.work(2)
            changed = sorted(dict(before.items() ^ _file_digests(snapshot).items()))
            rules.UNTOUCHED.must(not changed, ", ".join(changed))

    @on_disk
    async def test_inspect_understands_the_part(self, benches: Benches) -> None:
        """Check that `inspect` summarizes the saved files as JSON, without modifying them."""
        bench = await benches.start()
        snapshot = await self._snapshot(bench)
        before = _file_digests(snapshot)
        part = open_snapshot(read_manifest(snapshot), snapshot.parent).part(self._name)
        try:
            summary = type(bench.participant).inspect(part)
            json.dumps({key: summary[key] for key in summary if not key.startswith("_")})
        except Exception as error:  # noqa: BLE001  any such error violates the rule
            rules.INSPECTED.must(False, repr(error))
        rules.UNTOUCHED.must(_file_digests(snapshot) == before, "after `inspect`")

    async def _snapshot(self, bench: Bench) -> Path:
        """Do some work, save, and return the new snapshot's folder."""
        self._name: str = bench.participant.name
        await bench.work(1)
        return self.root / (await bench.saved()).snapshot

    # -- a restore is all or nothing (specs/restore.md) ------------------------------------------

    @on_bench
    async def test_round_trip(self, benches: Benches) -> None:
        """Check that a new participant has the saved state after a restore."""
        _, wanted = await _saved(benches, works=3)
        bench = await benches.replace()
        await bench.restored()
        await bench.assert_state(rules.ROUND_TRIP, wanted)
        await bench.assert_running(4)

    @on_bench
    async def test_round_trip_of_nothing(self, benches: Benches) -> None:
        """Check that a participant that has done no work can be saved and restored."""
        _, wanted = await _saved(benches, works=0)
        bench = await benches.replace()
        await bench.restored()
        await bench.assert_state(rules.ROUND_TRIP, wanted)
        await bench.assert_running(1)

    @on_bench
    async def test_save_and_restore_again_and_again(self, benches: Benches) -> None:
        """Check that the state stays correct through several cycles of saves and restores."""
        bench = await benches.start()
        for number in range(1, 4):
            await bench.work(2 * number)
            await bench.saved()
            await bench.work(2 * number + 1)
            wanted = await bench.observe()
            await bench.saved()
            bench = await benches.replace()
            await bench.restored(rules.AGAIN)
            await bench.assert_state(rules.AGAIN, wanted)
        bench = await benches.replace()
        await bench.restored(rules.AGAIN)
        await bench.assert_state(rules.AGAIN, wanted)

    @on_bench
    async def test_what_is_staged_is_inert(self, benches: Benches) -> None:
        """Check that the state read by `restore` does not take effect before `resume`."""
        skip_because(self.no_staging)
        await _saved(benches)
        bench = await benches.replace()
        before, staged = await bench.observe(), []

        async def record() -> None:
            """Note the live state after `restore` and before `resume`."""
            staged.append(await bench.observe())

        bench.proxy.after["restore"] = record
        await bench.restored()
        for seen in staged:
            rules.STAGED.must(seen == before, rules.describe_difference(seen, before))

    @pytest.mark.parametrize("step", RESTORE_STEPS)
    @pytest.mark.parametrize("who", WHO)
    @on_bench
    async def test_a_failed_restore_into_a_fresh_one(
        self, benches: Benches, step: str, who: Who
    ) -> None:
        """Check that a failed restore into a new participant is undone and can be retried."""
        _, wanted = await _saved(benches)
        await _fails_then_succeeds(await benches.replace(), step, who, wanted)

    @pytest.mark.parametrize("step", RESTORE_STEPS)
    @pytest.mark.parametrize("who", WHO)
    @on_bench
    async def test_a_failed_restore_into_one_that_lived_on(
        self, benches: Benches, step: str, who: Who
    ) -> None:
        """Check that a failed restore into a used participant is undone and can be retried."""
        skip_because(self.fresh_only)
        bench, wanted = await _saved(benches)
        await bench.work(2)
        await _fails_then_succeeds(await benches.restart(), step, who, wanted)

    @on_bench
    async def test_restore_into_one_that_lived_on(self, benches: Benches) -> None:
        """Check that a restore replaces the newer state of a participant that kept running."""
        skip_because(self.fresh_only)
        bench, wanted = await _saved(benches)
        await bench.work(2)
        bench = await benches.restart()
        await bench.restored(rules.REPLACES_STATE)
        await bench.assert_state(rules.REPLACES_STATE, wanted)
        await bench.assert_running(3)

    @on_bench
    async def test_a_repeated_activation_changes_nothing(self, benches: Benches) -> None:
        """Check that calling `resume` again after a restore does not undo later work."""
        await _saved(benches)
        bench = await benches.replace()
        await bench.restored()
        if "resume" not in bench.proxy.seen:
            pytest.skip("it has no hook 'resume'")
        await bench.work(2)
        now = await bench.observe()
        try:
            await bench.participant.resume(bench.proxy.seen["resume"])
        except QuiesceError as error:
            rules.REPEATED_ACTIVATION.must(False, repr(error))
        await bench.assert_state(rules.REPEATED_ACTIVATION, now)
        await bench.assert_running(3)

    @on_bench
    async def test_start_from_nothing(self, benches: Benches) -> None:
        """Check that a start without any snapshot leaves the participant unchanged and running."""
        bench = await benches.start()
        before = await bench.observe()
        await bench.restored(rules.FROM_NOTHING, if_none="start")
        await bench.assert_state(rules.FROM_NOTHING, before)
        rules.FROM_NOTHING.must(not await bench.is_held(), "it is held")
        await bench.assert_running(1)

    # -- a split restore, finished by a process that shares no memory with the first (R8) --------

    @on_bench
    async def test_another_process_renews_and_activates(self, benches: Benches) -> None:
        """Check that a second process can finish a restore that the first one began."""
        self._needs_split_restore()
        bench, wanted = await self._changed_since_save(benches)
        other, token = await benches.split_restore(bench, **RENEWED_LATE)
        held = []

        async def outlast() -> None:
            """Sleep for longer than one lease, and note whether it is still paused."""
            await asyncio.sleep(1.5 * other.engine.config.lease_s)
            held.append(await other.is_held())

        other.peer.at["reconcile"] = outlast
        await other.restored(rules.SPLIT_RESTORE, token=token)
        rules.SPLIT_RESTORE.must(held == [True], f"held after the first lease: {held}")
        await other.assert_state(rules.SPLIT_RESTORE, wanted)
        rules.SPLIT_RESTORE.must(not await other.is_held(), "held after its activation")
        await other.assert_running(3)

    @on_bench
    async def test_another_process_rolls_back(self, benches: Benches) -> None:
        """Check that a second process can undo a restore that the first one began."""
        self._needs_split_restore()
        bench, _ = await self._changed_since_save(benches)
        before = await bench.observe()
        other, token = await benches.split_restore(bench)
        reached = []

        async def fail() -> None:
            """Note that `reconcile` was reached, and make it fail."""
            reached.append("reconcile")
            await refuse()

        other.peer.at["reconcile"] = fail
        try:
            await other.restore(token=token)
        except QuiesceError as error:
            rolled_back = reached and "Everything was rolled back" in str(error)
            rules.SPLIT_ROLLBACK.must(bool(rolled_back), error)
        else:
            rules.SPLIT_ROLLBACK.must(False, "the restore continued after the failure")
        rules.SPLIT_ROLLBACK.must(not await other.is_held(), "it is held")
        await other.assert_state(rules.SPLIT_ROLLBACK, before)
        await other.assert_running(3)

    async def _changed_since_save(self, benches: Benches) -> tuple[Bench, Any]:
        """Save, change the participant and restart. Return the new `Bench` and the saved state."""
        bench = await benches.start()
        await bench.work(1)
        wanted = await bench.observe()
        await bench.saved()
        if self.fresh_only:
            return await benches.replace(), wanted
        await bench.work(2)
        return await benches.restart(), wanted

    def _needs_split_restore(self) -> None:
        """Skip the test if the participant declares `no_hold`, `no_lease` or `no_hand_over`."""
        for reason in (self.no_hold, self.no_lease, self.no_hand_over):
            skip_because(reason)


async def _run_failing_save(bench: Bench, step: str, how: How) -> SaveOutcome | None:
    """Run a save that fails in `step`. Return its outcome, or None if it was cancelled."""
    if how == "refused by another":
        bench.peer.at[step] = refuse
    elif how == "answer lost":
        bench.proxy.after[step] = lose
    attempt = asyncio.create_task(bench.save())

    async def cancel() -> None:
        """Cancel the save on the event loop's next iteration."""
        asyncio.get_running_loop().call_soon(attempt.cancel)

    if how == "cancelled":
        bench.proxy.before[step] = cancel
    await asyncio.wait({attempt})
    bench.peer.at.clear()
    bench.proxy.after.clear()
    bench.proxy.before.clear()
    return None if attempt.cancelled() else attempt.result()


def _check_outcome(outcome: SaveOutcome | None, how: How) -> None:
    """Assert that the save aborted and resumed all participants, unless `how` is "cancelled".

    A cancelled save must have no outcome.
    """
    if how == "cancelled":
        assert outcome is None, outcome
        return
    assert isinstance(outcome, Aborted), outcome
    rules.CONFIRMED.must(outcome.unreleased == {}, outcome.unreleased)


async def _redeliver(bench: Bench, hook: str, rule: rules.ConformanceRule) -> Any:
    """Deliver the last message of `hook` again. Any exception violates `rule`."""
    try:
        return await getattr(bench.participant, hook)(bench.proxy.seen[hook])
    except Exception as error:  # noqa: BLE001  any such error violates the rule
        rule.must(False, repr(error))


async def _work_repeatedly(bench: Bench) -> None:
    """Change the participant's state five times, ignoring refusals."""
    for number in range(1, 6):
        with contextlib.suppress(Refused):
            await bench.work(number)


async def _assert_work_finishes(bench: Bench, tasks: list[asyncio.Task[None]]) -> None:
    """Assert that the work that the pause blocked finishes afterwards."""
    for task in tasks:
        _, waiting = await asyncio.wait({task}, timeout=bench.plugin.limit_s / 2)
        for stuck in waiting:
            stuck.cancel()
        rules.WAITING.must(not waiting)
        await task


async def _deliver_late(bench: Bench, hook: str, argument: Any) -> None:
    """Deliver a stale message, which the participant may refuse."""
    try:
        await getattr(bench.participant, hook)(argument)
    except Refused:
        return
    except Exception as error:  # noqa: BLE001  any such error violates the rule
        rules.ERRORS.must(False, f"a late {hook} raised {error!r}")


def _writing_hook(bench: Bench) -> str:
    """Return the name of the hook that writes the participant's files, or skip the test."""
    hook = bench.proxy.writes_in
    if not bench.proxy.has(hook):
        pytest.skip("it writes nothing: it has neither `commit` nor `cut`")
    return hook


def _file_digests(folder: Path) -> dict[str, str]:
    """Return the SHA-256 of each file of a snapshot. That of a log covers its saved part."""
    logs = (file for file in read_manifest(folder).files if is_append_only(file.path))
    sizes = {folder / file.path: file.size_bytes for file in logs}
    digests = {}
    for path in sorted(filter(Path.is_file, folder.rglob("*"))):
        content = path.read_bytes()[: sizes.get(path)]
        digests[path.relative_to(folder).as_posix()] = hashlib.sha256(content).hexdigest()
    return digests


class _Synced:
    """The files that this process has fsynced, with their size and mtime at that moment.

    Other processes that write files are responsible for their own fsyncs.
    """

    def __init__(self) -> None:
        self._states: set[tuple[int, ...]] = set()

    def add(self, fd: Any) -> None:
        """Record that this descriptor's file was just fsynced."""
        self._states.add(_state(os.fstat(fd)))

    def has(self, path: Path) -> bool:
        """Return whether the file was fsynced and has not changed since."""
        return _state(path.stat()) in self._states


def _state(status: os.stat_result) -> tuple[int, ...]:
    """Return the file's identity, size and mtime, which change if it is written or replaced."""
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns


@contextmanager
def _fsyncs() -> Iterator[_Synced]:
    """Patch `os.fsync` inside the block, and yield the record of the files that it synced."""
    synced, fsync = _Synced(), os.fsync

    def noted(fd: Any) -> None:
        """Call the real `os.fsync`, and record the file as synced."""
        fsync(fd)
        synced.add(fd)

    with patch.object(os, "fsync", noted):
        yield synced


async def _saved(benches: Benches, works: int = 1) -> tuple[Bench, Any]:
    """Start a participant, change it `works` times and save. Return the bench and the state."""
    bench = await benches.start()
    for number in range(1, works + 1):
        await bench.work(number)
    state = await bench.observe()
    await bench.saved()
    return bench, state


async def _fails_then_succeeds(bench: Bench, step: str, who: Who, wanted: Any) -> None:
    """Check that a restore that fails in the hook `step` is rolled back, and can be retried.

    `who` says which participant fails: the tested one ("itself") or "another". `wanted` is the
    state expected after the retry.
    """
    if who == "another":
        bench.peer.at[step] = refuse
    elif bench.proxy.has(step):
        bench.proxy.after[step] = lose
    else:
        pytest.skip(f"it has no hook {step!r}")
    before = await bench.observe(), await bench.is_held()
    try:
        await bench.restore()
    except QuiesceError as error:
        rules.ROLLED_BACK.must("Everything was rolled back" in str(error), error)
    else:
        rules.ROLLED_BACK.must(False, "the restore continued after the failure")
    after = await bench.observe(), await bench.is_held()
    rules.ROLLED_BACK.must(
        after == before, f"(state, held): {rules.describe_difference(after, before)}"
    )
    bench.peer.at.clear()
    bench.proxy.after.clear()
    await bench.restored(rules.ROLLED_BACK)
    await bench.assert_state(rules.ROLLED_BACK, wanted)
    await bench.assert_running(9)
