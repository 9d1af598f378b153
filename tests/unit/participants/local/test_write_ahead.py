"""With a write-ahead log, a restore is as good as one from a snapshot taken at the crash."""

import asyncio
import errno
import random
import re
import shutil
import tempfile
import threading
from contextlib import asynccontextmanager
from hashlib import sha256
from pathlib import Path

import pytest
from attrs import evolve
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce import FolderStore, Saved
from quiesce.checks import virtual_time
from quiesce.local import LocalJob, LocalRollouts, play, recorded
from quiesce.participants.local import write_ahead
from quiesce.participants.local.catch_up import Schedule
from quiesce.storage.disk import durable
from quiesce.storage.parts.shared_log import LogWriter
from tests.crashes.saved_job import run_cli
from tests.unit.participants.local.job import TURNS, Dice, LocalRolloutsHarness, job_attempt
from tests.unit.participants.local.support import (
    BATCH,
    STEPS,
    AsynchronousTrainer,
    Handle,
    begun,
    labels,
    talk,
    update,
)

KEY = b"a key for these tests only, 0123456789"


@pytest.fixture(autouse=True)
def no_fsync(monkeypatch):
    monkeypatch.setattr(durable.os, "fsync", lambda _: None)


def logged(root, **options):
    return job_attempt(FolderStore(root, **options))


def log_files(root):
    return sorted(root.glob(".rows/*/*"))


async def calls_to_finish(root, **options):
    async with logged(root, **options) as living:
        await living.play(lambda: talk(living))
    return living.asked


async def crash_after_two_calls(root, **options):
    """Crash after two calls, of which the snapshot contains only the first."""
    async with logged(root, **options) as living:
        living.play(lambda: talk(living))
        await asyncio.sleep(1.5)
        saved = await living.engine.save()
        await asyncio.sleep(1)
    return saved


@pytest.mark.parametrize("remote", [False, True])
async def test_no_call_is_made_twice_in_crashes_before_the_first_snapshot(tmp_path, remote):
    for second in range(2 * TURNS):
        async with logged(tmp_path) as living:
            keeper = Handle(living.rollouts) if remote else living.rollouts
            playing = asyncio.create_task(play(keeper, "g", 0, living.game))
            await asyncio.sleep(1.5)
        assert living.rollouts.counts()["started_over"] == 0
        assert playing.cancelled() == (second < 2 * TURNS - 1)
    async with logged(tmp_path) as last:
        assert await last.play() == playing.result()
    assert (last.asked, Dice.moves) == ([], 0)


@pytest.mark.parametrize("in_thread", [False, True])
async def test_a_turn_is_on_disk_before_the_loop_continues(tmp_path, in_thread):
    async def loop(living, crash):
        dice, seen = Dice(), []
        if in_thread:
            (thread := threading.Thread(target=lambda: seen.append(dice.reset()))).start()
            thread.join()
        else:
            seen.append(dice.reset())
        seen.append(await recorded(0, lambda: asyncio.sleep(0, crash("asked"))))
        seen.append(await living.model("next", 0))
        crash("answered")
        return seen

    def copy(name):
        shutil.copytree(tmp_path / "root", tmp_path / name)

    async with logged(tmp_path / "root") as first:
        before = await first.play(lambda: loop(first, copy))
    for name, kept in (("asked", 1), ("answered", 3)):
        async with logged(tmp_path / name) as second:
            after = await second.play(lambda: loop(second, lambda _: None))
        assert after[:kept] == before[:kept]


@pytest.mark.parametrize("damage", ["cut", "flipped"])
async def test_damage_at_any_byte_restores_the_log_up_to_the_last_intact_record(tmp_path, damage):
    async with logged(tmp_path) as living:
        await living.play(lambda: living.game(turns=1))
    (path,), store = log_files(tmp_path), living.engine.store
    access, whole = store.log_access(), path.read_bytes()
    start = write_ahead.Cut([], Schedule(), sha256().hexdigest())

    def restored(content):
        path.write_bytes(content)
        return write_ahead.replay(access, start, None)[-1]

    lines = list(re.finditer(rb"([^\n]+) [0-9a-f]{8}\n", whole))
    assert len(lines) >= 3
    for line in lines:
        cut = restored(whole[: line.start()])
        # No digest covers the nonce, or the space after the id.
        for at in set(range(*line.span(1))) - {whole.index(b" ", line.start())}:
            rest = b"" if damage == "cut" else bytes([whole[at] ^ 1]) + whole[at + 1 :]
            assert restored(whole[:at] + rest) == cut
    assert restored(whole).histories == list(living.rollouts._histories.values())


async def test_logging_continues_after_a_torn_record(tmp_path, caplog):
    await crash_after_two_calls(tmp_path)
    with log_files(tmp_path)[-1].open("ab") as file:
        file.write(b"\n0123torn")
    assert [await calls_to_finish(tmp_path) for _ in range(2)] == [[2, 3], []]
    assert caplog.messages == []


async def test_a_snapshot_that_fails_leaves_the_log_intact(tmp_path, monkeypatch):
    async def full(*_):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(FolderStore, "seal", full)
    assert not isinstance(await crash_after_two_calls(tmp_path), Saved)
    assert await calls_to_finish(tmp_path) == [2, 3]


async def test_a_published_snapshot_trims_the_log(tmp_path):
    await crash_after_two_calls(tmp_path)
    assert len(log_files(tmp_path)) == 1
    async with logged(tmp_path) as living:
        await living.play(lambda: talk(living))
        await living.save()
    assert log_files(tmp_path) == []


async def test_a_job_without_write_ahead_still_uses_and_trims_an_existing_log(tmp_path):
    await crash_after_two_calls(tmp_path)
    async with job_attempt(FolderStore(tmp_path), write_ahead=False) as living:
        await living.play(lambda: talk(living))
        await living.save()
    assert (living.asked, log_files(tmp_path)) == ([2, 3], [])


async def test_going_back_abandons_the_log_permanently(tmp_path):
    saved = await crash_after_two_calls(tmp_path)
    going_back = LocalRolloutsHarness(FolderStore(tmp_path))
    await going_back.engine.restore(snapshot=saved.snapshot)
    await going_back.engine.close()
    assert [await calls_to_finish(tmp_path) for _ in range(2)] == [[1, 2, 3], []]


async def test_the_log_of_a_damaged_snapshot_is_not_applied_to_an_older_one(tmp_path):
    async with logged(tmp_path) as first:
        first.play(lambda: talk(first))
        for _ in range(2):
            await asyncio.sleep(1.1)
            saved = await first.engine.save()
        await asyncio.sleep(1)
    (tmp_path / saved.snapshot / "local_rollouts" / "schedule.json").write_text("")
    second = LocalRolloutsHarness(FolderStore(tmp_path))
    await second.engine.restore(if_bad="older")
    await second.play(lambda: talk(second))
    await second.engine.close()
    assert second.asked == [1, 2, 3]


async def test_a_split_restore_uses_the_log(tmp_path):
    await crash_after_two_calls(tmp_path)
    driver, trainer = (LocalRolloutsHarness(FolderStore(tmp_path)) for _ in range(2))
    await trainer.engine.restore(await driver.engine.restore(until="gym_restored"))
    await trainer.play(lambda: talk(trainer))
    await driver.engine.close()
    await trainer.engine.close()
    assert (trainer.asked, await calls_to_finish(tmp_path)) == ([2, 3], [])


async def test_a_process_that_has_lost_the_root_cannot_change_the_log(tmp_path):
    async with logged(tmp_path) as old:
        playing = old.play(lambda: talk(old))
        await asyncio.sleep(1.5)
        await old.engine.close()
        async with logged(tmp_path) as new:
            before = await new.play(lambda: talk(new))
        assert await playing != before
    async with logged(tmp_path) as last:
        assert await last.play(lambda: talk(last)) == before


@pytest.mark.parametrize(
    ("writers_key", "asked"), [(KEY, [2, 3]), (None, [0, 1, 2, 3]), (KEY[::-1], [0, 1, 2, 3])]
)
async def test_a_signed_root_accepts_only_a_log_signed_with_its_key(
    tmp_path, caplog, writers_key, asked
):
    async with logged(tmp_path, key=writers_key) as writer:
        writer.play(lambda: talk(writer))
        await asyncio.sleep(2.5)
    assert await calls_to_finish(tmp_path, key=KEY) == asked
    assert bool(caplog.messages) == (writers_key != KEY)


@pytest.mark.parametrize("staging", ["first", "empty"])
@pytest.mark.parametrize("key", [None, KEY])
async def test_a_bucket_gets_the_log_within_a_second(tmp_path, staging, key):
    objects = pytest.importorskip("obstore.store").MemoryStore()
    from quiesce.object_store import BucketStore

    async with job_attempt(BucketStore(objects, tmp_path / "first", key=key)) as first:
        await first.save()
        await first.play(lambda: talk(first))
        await asyncio.sleep(1.1)
    async with job_attempt(BucketStore(objects, tmp_path / staging, key=key)) as second:
        await second.play(lambda: talk(second))
        await second.save()
    assert second.asked == []
    assert not [it for it in objects.list().collect() if it["path"].endswith(".log")]


async def test_a_local_job_continues_from_its_bucket_before_the_first_timed_save(tmp_path):
    objects = pytest.importorskip("obstore.store").MemoryStore()
    from quiesce.object_store import BucketStore

    drawn = []
    for staging in "abc":
        async with crashing_job(BucketStore(objects, tmp_path / staging), [], None) as (job, _):
            drawn.append([await draw(job, group) for group in "abc"[: len(drawn) + 1]])
            await asyncio.sleep(2)
    assert drawn == [drawn[2][:1], drawn[2][:2], drawn[2]]


async def test_the_log_begins_with_the_first_save_of_an_engine_that_never_restored(tmp_path):
    first = LocalRolloutsHarness(FolderStore(tmp_path))
    playing = first.play(lambda: talk(first))
    await asyncio.sleep(1.5)
    await first.save()
    await playing
    await first.engine.close()
    assert await calls_to_finish(tmp_path) == []


async def test_a_new_root_ignores_the_hidden_log_that_an_earlier_one_has_left(tmp_path):
    await calls_to_finish(tmp_path / "old")
    shutil.copytree(tmp_path / "old" / ".rows", tmp_path / "new" / ".rows")
    assert await calls_to_finish(tmp_path / "new") == [0, 1, 2, 3]


def test_commands_work_on_a_root_with_a_log_and_leave_it_alone(tmp_path):
    virtual_time.run(crash_after_two_calls(tmp_path))
    for command, *options in (["list"], ["rollouts"], ["verify"], ["prune", "--keep", "1"]):
        assert run_cli([command, str(tmp_path), *options])[0] == 0
    assert virtual_time.run(calls_to_finish(tmp_path)) == [2, 3]


@pytest.mark.parametrize(("saves", "asked"), [(False, [1, 2, 3]), (True, [])])
async def test_rollouts_continue_on_a_full_disk_and_the_log_resumes_at_a_snapshot(
    tmp_path, monkeypatch, caplog, *, saves, asked
):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    async with logged(tmp_path) as first:
        playing = first.play(lambda: talk(first))
        await asyncio.sleep(1.5)
        with monkeypatch.context() as patched:
            patched.setattr(LogWriter, "append", full)
            await asyncio.sleep(1)
        if not saves:
            monkeypatch.setattr(FolderStore, "seal", lambda *_: asyncio.to_thread(full))
        await first.engine.save()
        await playing
    assert caplog.text.count("Could not write the write-ahead log") == 1
    assert await calls_to_finish(tmp_path) == asked


async def test_rollouts_wait_once_for_a_disk_that_hangs(tmp_path, monkeypatch, caplog):
    async def hanging(_, function, *arguments):
        await recovered.wait()
        return function(*arguments)

    recovered, clock = asyncio.Event(), asyncio.get_running_loop().time
    async with logged(tmp_path) as first:
        monkeypatch.setattr(asyncio.get_running_loop(), "run_in_executor", hanging)
        began_s = clock()
        await first.play(lambda: talk(first))
        assert clock() - began_s == pytest.approx(4 + write_ahead.PATIENCE_S, abs=0.1)
        recovered.set()
        monkeypatch.undo()
        await asyncio.sleep(1)
    assert (len(caplog.messages), await calls_to_finish(tmp_path)) == (1, [])


def test_write_ahead_must_be_a_bool():
    with pytest.raises(ValueError, match="write_ahead must be"):
        LocalRollouts(write_ahead="yes")


async def test_logged_turns_do_not_count_as_redone(tmp_path):
    async with logged(tmp_path) as first:
        await first.play(lambda: talk(first))
        await asyncio.sleep(10)
    async with logged(tmp_path) as second:
        assert "turns_redone/restore" not in second.engine.status()["costs"]


async def test_turns_of_lost_weights_are_marked_as_rolled_back(tmp_path):
    async with logged(tmp_path) as first:
        await update(first, 3)
        await first.save()
        first.play(lambda: talk(first))
        await asyncio.sleep(0.5)
        await update(first, 4)
        await asyncio.sleep(1.5)
    async with logged(tmp_path) as second:
        await update(second, 3)
        second.play(lambda: talk(second))
        await asyncio.sleep(1.5)
    async with logged(tmp_path) as third:
        await update(third, 5)
        await third.play(lambda: talk(third))
    assert labels(third) == ((3, 4, 3, 5), (0, 1, 0, 0))


@pytest.mark.parametrize(("crashed", "label"), [("during", -1), ("after", 1)])
async def test_a_call_that_overlaps_an_unfinished_pause_has_no_version(tmp_path, crashed, label):
    async with logged(tmp_path / "after") as first:
        await update(first, 1)
        first.play(lambda: talk(first, 2))
        await asyncio.sleep(0.5)
        async with first.engine.paused("weights", generations="freeze"):
            await asyncio.sleep(1)
            shutil.copytree(tmp_path / "after", tmp_path / "during")
        await asyncio.sleep(0.1)
    async with logged(tmp_path / crashed) as second:
        await update(second, 1)
        await second.play(lambda: talk(second, 2))
    assert labels(second)[0] == (label, 1)


async def test_a_name_that_is_used_again_does_not_get_the_forgotten_turns(tmp_path):
    async with logged(tmp_path) as first:
        old = await first.play(lambda: talk(first))
        await first.save()
        first.rollouts.forget(["g"])
        first.play(lambda: talk(first))
        await asyncio.sleep(1.5)
    async with logged(tmp_path) as second:
        assert set(await second.play(lambda: talk(second))).isdisjoint(old)
    assert second.asked == [1, 2, 3]


@pytest.mark.parametrize("moves_on", [False, True])
async def test_a_cancelled_rollout_counts_as_failed_only_if_the_trainer_moves_on(
    tmp_path, moves_on
):
    async with logged(tmp_path) as first:
        await first.play(group="a")
        first.rollouts.consumed(1, ["a"])
        cancelled, _ = first.play(group="b"), first.play(group="c")
        await asyncio.sleep(1.5)
        cancelled.cancel()
        await asyncio.sleep(2)
        if moves_on:
            first.play(group="d")
            await asyncio.sleep(0.1)
    async with logged(tmp_path) as second:
        ended = begun(second, "abc")
        await asyncio.sleep(60)
        assert ended == list("ab" if moves_on else "a")


def draw(job, group):
    replies = LocalRolloutsHarness.replies
    return play(job, group, 0, lambda: recorded(0, lambda: asyncio.sleep(0, next(replies))))


@asynccontextmanager
async def crashing_job(root, checkpoints, step):
    job = LocalJob(root, lambda: checkpoints)
    with pytest.raises(ExceptionGroup) as raised:  # An error skips the final snapshot.
        async with job.running(step) as resumed:
            yield job, resumed
            raise ConnectionAbortedError
    assert raised.group_contains(ConnectionAbortedError)


@pytest.mark.parametrize(
    ("checkpoints", "chosen", "resumed", "kept"),
    [([1, 2], None, 2, "3"), ([1, 2], 2, 2, "3"), ([1, 2], 1, 1, "2"), ([1], None, 1, "2")],
)
async def test_no_rollout_is_lost_resuming_from_or_before_a_checkpoint_with_no_snapshot(
    tmp_path, *, checkpoints, chosen, resumed, kept
):
    async with crashing_job(tmp_path, [], None) as (job, _):
        drawn = {"1": await draw(job, "1")}
        await job.after_checkpoint(1, ["1"])
        drawn["2"] = await draw(job, "2")
        job.consumed(2, ["2"])
        job.saved(2)
        drawn["3"] = await draw(job, "3")
    for _ in range(2):
        async with crashing_job(tmp_path, checkpoints, chosen) as (job, step):
            assert (step, list(job._histories)) == (resumed, [f"{kept}/0"])
            assert await draw(job, kept) == drawn[kept]


@settings(max_examples=15)
@given(
    turns_s=st.lists(st.lists(st.integers(1, 9), min_size=1, max_size=4), min_size=10, max_size=10),
    kills=st.lists(st.tuples(st.integers(0, 20), st.none() | st.integers(0, 20)), max_size=4),
    checkpoint_at=st.integers(0, STEPS),
)
def test_the_log_restores_the_state_at_the_crash_and_steps_get_the_same_batches(
    turns_s, kills, checkpoint_at
):
    def state(living):
        histories = {
            name: evolve(
                one,
                labels={call: one.labels[call] for call in one.calls},
                # The simulated crash cancels calls, which a real one would not journal.
                journal=evolve(one.journal, entries=tuple(one.calls.values())),
            )
            for name, one in living.rollouts._histories.items()
        }
        return histories, evolve(living.rollouts._schedule(), unfinished=())

    async def job(root):
        known, checkpoint, at_crash = {}, {}, None
        for kill_s, save_s in [*kills, (1000, None)]:
            async with logged(root) as living:
                living.rollouts.saved(len(checkpoint))
                assert at_crash in (None, state(living))
                trainer = AsynchronousTrainer(living, turns_s, checkpoint)
                training = asyncio.create_task(trainer.train(checkpoint_at))
                if save_s is not None:
                    await asyncio.sleep(save_s)
                    await living.save()
                await asyncio.wait([training], timeout=kill_s + 0.5)
                await asyncio.sleep(0.01)
                at_crash = state(living)
            for step, batch in trainer.batches.items():
                assert known.setdefault(step, batch) == batch
                assert all(versions == sorted(versions) for _, versions in batch)
            if trainer.version >= checkpoint_at:
                checkpoint = {step: known[step] for step in range(1, checkpoint_at + 1)}
        assert len({group for batch in known.values() for group, _ in batch}) == BATCH * STEPS

    with tempfile.TemporaryDirectory() as root:
        virtual_time.run(job(Path(root)))


async def test_the_log_stores_a_binary_reply_once_in_base64(tmp_path):
    reply = random.randbytes(100_000)

    async with logged(tmp_path) as first:
        await first.play(lambda: recorded("image", lambda: asyncio.sleep(0, reply)))
    log_bytes = sum(path.stat().st_size for path in log_files(tmp_path))
    async with logged(tmp_path) as second:
        replayed = await second.play(lambda: recorded("image", lambda: asyncio.sleep(0, b"new")))

    assert log_bytes < 1.4 * len(reply)
    assert replayed == reply
