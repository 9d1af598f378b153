"""The row log holds the same rows as a plane in memory, through saves and restores (F12)."""

import asyncio
import contextlib
import errno
import os
import shutil
import tempfile
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce import Config, Engine, FolderStore, Saved
from quiesce.controller import CAPTURE, TRAIN, MemoryDataPlane
from quiesce.fsm.ports.outcome import AbortReason, SkipReason, Unavailable
from quiesce.participants.data_plane import log_sink
from quiesce.participants.data_plane.joining import join_calls
from quiesce.participants.data_plane.log_lines import LineEncoder
from quiesce.participants.data_plane.log_participant import LogPart
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.storage.disk import durable
from quiesce.storage.folder.draft import FolderDraft, FolderPart
from tests.conformance.test_data_plane import KeepsEverything
from tests.unit.participants.data_plane.rows import capture_rows
from tests.unit.participants.data_plane.test_carried import Histories
from tests.unit.participants.data_plane.test_sharing import changes, content, fill, restored


@contextlib.asynccontextmanager
async def logged(root, segment_bytes=3000):
    plane = LogDataPlane(root, segment_bytes)
    store = FolderStore(root)
    store._saves_often = True  # as in a job
    engine = Engine(Config(), store, [Histories(), LogPart(plane), KeepsEverything()])
    try:
        await engine.restore(if_none="start")
        yield plane, engine
    finally:
        await engine.close()
        await plane.close()


async def play(plane, calls):
    """Write a rollout's calls as its policy server does."""
    sink = plane._sink_factory("policy")
    encoder = LineEncoder()
    for key, row in calls.items():
        await sink.put_turn(key, row, encoder)


def size_of_log(root):
    return sum(path.stat().st_size for path in root.glob(".rows/*/*"))


async def apply(plane, changed):
    for partition, key, row in changed:
        if row is None:
            await plane.clear(partition, [key])
        else:
            await plane.put_rows(partition, {key: row}, {"columns": len(row)})


async def save_failing_in(engine, place):
    with mock.patch.object(*place, autospec=True, side_effect=OSError(errno.EIO, "failed")):
        assert not isinstance(await engine.save(), Saved)


FAILURES = [(LogPart, "_unchecked"), (FolderPart, "finish"), (FolderDraft, "write_manifest")]
saves = st.lists(st.tuples(changes, st.sampled_from([None, *FAILURES])), min_size=1, max_size=2)


@settings(max_examples=12)
@given(st.lists(st.tuples(saves, changes, st.booleans()), max_size=3))
def test_a_restore_gives_the_rows_of_the_last_save(attempts):
    async def check(root):
        reference = MemoryDataPlane()
        for steps, lost, restores_in_place in [*attempts, ([], [], False)]:
            async with logged(root) as (plane, engine):
                assert await content(plane) == await content(reference)
                for changed, failure in steps:
                    await apply(reference, changed)
                    await apply(plane, changed)
                    await (save_failing_in(engine, failure) if failure else engine.save())
                assert isinstance(await engine.save(), Saved)
                await apply(plane, lost)
                if restores_in_place:
                    await engine.restore()
                    assert await content(plane) == await content(reference)
                    assert isinstance(await engine.save(), Saved)

    with tempfile.TemporaryDirectory() as root:
        asyncio.run(check(Path(root)))


@pytest.mark.parametrize("failure", FAILURES)
async def test_a_save_has_the_changes_that_a_failed_one_had_seen(tmp_path, failure):
    calls = capture_rows("p0", 2)
    async with logged(tmp_path) as (plane, engine):
        await play(plane, lost := capture_rows("p1", 2))
        await engine.save()
        await play(plane, calls)
        await plane.clear(CAPTURE, lost)
        await save_failing_in(engine, failure)
        await engine.save()
    async with logged(tmp_path) as (plane, _):
        assert await plane.get_rows(CAPTURE, await plane.keys(CAPTURE)) == calls


async def test_every_save_leaves_out_the_rollouts_that_lack_a_row(tmp_path):
    async with logged(tmp_path) as (plane, engine):
        [gym] = (each for each in engine.participants if isinstance(each, Histories))
        for name in ("p0", "p1", "p2"):
            await play(plane, calls := capture_rows(name, 2))
            gym.named[name] = tuple(calls)
        assert not (await engine.save()).left_out
        await plane.clear(CAPTURE, gym.named["p0"][:1])
        gym.named["p1"] += ("p1/never-stored",)
        for _ in range(2):
            assert (await engine.save()).left_out.keys() == {"p0", "p1"}


@pytest.mark.parametrize("has_links", [True, False])
async def test_a_training_row_outlives_its_calls_and_its_snapshot(tmp_path, monkeypatch, has_links):
    if not has_links:
        monkeypatch.setattr(durable, "link", lambda *_: False)
    calls = capture_rows("p0", 20)
    async with logged(tmp_path) as (plane, engine):
        await play(plane, calls)
        size_bytes = size_of_log(tmp_path)
        await plane.put_joined("p0", await plane.find(CAPTURE, calls), {"reward": 1.0}, {})
        assert size_of_log(tmp_path) < 1.1 * size_bytes
        await plane.clear(CAPTURE, calls)
        saved = await engine.save()
    async with logged(tmp_path) as (plane, engine):
        shutil.rmtree(tmp_path / saved.snapshot)
        expected = join_calls(list(calls.values()), "p0") | {"reward": 1.0}
        assert await plane.get_rows(TRAIN, ["p0"]) == {"p0": expected}
        await plane.clear(TRAIN, ["p0"])
        saved = await engine.save()
        await plane.catch_up()
        assert size_of_log(tmp_path) == 0
        assert saved.size_bytes < 100  # an empty index


async def test_a_call_retains_the_earlier_lines_that_have_its_prompt(tmp_path):
    calls = capture_rows("p0", 20)
    *earlier, last = calls
    async with logged(tmp_path) as (plane, _):
        await play(plane, calls)
        await plane.clear(CAPTURE, earlier)
        assert await plane.get_rows(CAPTURE, [last]) == {last: calls[last]}


async def test_interleaved_conversations_store_each_token_once(tmp_path):
    pairs = zip(*(capture_rows(f"p{n}", 30, n, per_turn=300).items() for n in (0, 1)), strict=True)
    async with logged(tmp_path, 1 << 20) as (plane, _):
        await play(plane, dict(call for pair in pairs for call in pair))
        assert size_of_log(tmp_path) < 60 * 300 * (2 * 4 + 11) * 1.15  # ids and logprobs, in base64


async def test_the_last_writer_of_a_key_counts(tmp_path):
    async with logged(tmp_path) as (plane, _):
        for seed in range(2):
            await play(plane, calls := capture_rows("p0", 2, seed))
        assert await plane.get_rows(CAPTURE, calls) == calls


async def test_snapshots_open_on_either_kind_of_plane(tmp_path):
    async with restored(tmp_path) as job:
        await fill(job.plane, 2, 10)
        size_bytes, _ = await job.save()
        expected = await content(job.plane)
    plane = LogDataPlane(tmp_path)
    parts = [LogPart(plane) if p.name == LogPart.name else p for p in job.engine.participants]
    engine = Engine(Config(), FolderStore(tmp_path), parts)
    await engine.restore()
    assert await content(plane) == expected
    assert (await engine.save()).size_bytes < 1.1 * size_bytes
    await engine.close()
    await plane.close()
    async with restored(tmp_path) as job:
        assert await content(job.plane) == expected


async def test_a_segment_is_copied_once_its_fsync_has_failed(tmp_path, monkeypatch):
    async with logged(tmp_path) as (plane, engine):
        await play(plane, capture_rows("p0", 1))
        [segment] = tmp_path.glob(".rows/*/*")

        def fsync(fd):
            if os.path.samestat(os.fstat(fd), segment.stat()):
                raise OSError(errno.EIO, "lost")

        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", fsync)
            assert not isinstance(await engine.save(), Saved)
        copy = tmp_path / (await engine.save()).snapshot / "data_plane" / segment.name
        assert copy.read_bytes() == segment.read_bytes()
        assert not copy.samefile(segment)


async def test_a_turn_waits_for_a_full_disk(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(log_sink, "RETRY_EVERY_S", 0)
    errors = [OSError(errno.ENOSPC, "full")] * 50

    async def append(lines):
        if errors:
            raise errors.pop()
        return plane.writer.append(lines)

    async with logged(tmp_path) as (plane, _):
        await log_sink.LogSink(append).put("p0/call-1", {"token_ids": [1]})
        assert list(await plane.keys(CAPTURE)) == ["p0/call-1"]
    assert caplog.text.count("Rollouts wait") == 1


async def test_a_log_that_was_deleted_and_begun_again_is_never_saved(tmp_path):
    calls = capture_rows("p0", 1)
    async with logged(tmp_path, 1 << 20) as (plane, engine):
        await play(plane, calls)
        await engine.save()
        shutil.rmtree(plane.writer.folder)
        plane.writer.close()
        await play(plane, capture_rows("p1", 2))
        assert not isinstance(await engine.save(), Saved)
        with pytest.raises(OSError, match="restart the job"):
            await plane.get_rows(CAPTURE, calls)
    async with logged(tmp_path) as (plane, _):
        assert await plane.get_rows(CAPTURE, calls) == calls


async def test_a_full_disk_is_blamed_for_the_saves_that_its_turns_block(tmp_path, monkeypatch):
    async def prepare(*_):
        raise Unavailable("policy/0 cannot reach the data plane")

    def write_all(*_):
        raise OSError(errno.ENOSPC, "full")

    async with logged(tmp_path) as (_, engine):
        with monkeypatch.context() as patch:
            patch.setattr(Histories, "prepare", prepare)
            for _ in range(2):
                assert (await engine.save()).reason is AbortReason.UNAVAILABLE
            patch.setattr(durable, "write_all", write_all)
            for _ in range(2):
                assert (await engine.save()).reason is SkipReason.NO_ROOM
        assert isinstance(await engine.save(), Saved)


async def test_a_clean_up_that_outlasts_its_job_is_no_error(tmp_path):
    async with logged(tmp_path) as (plane, _):
        await plane.put("p0/call-1", {"token_ids": [1]})
    await plane.clear(CAPTURE, await plane.keys(CAPTURE))
    assert await plane.keys(CAPTURE) == {}


async def test_a_start_deletes_the_log_of_a_killed_trainer(tmp_path):
    await play(LogDataPlane(tmp_path), capture_rows("p0", 1))
    async with logged(tmp_path) as (plane, _):
        assert (size_of_log(tmp_path), await plane.keys(CAPTURE)) == (0, {})
