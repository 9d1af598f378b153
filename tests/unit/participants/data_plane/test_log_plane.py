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

from quiesce import Config, Engine, FolderStore, Saved, SnapshotRejected
from quiesce.controller import CAPTURE, TRAIN, MemoryDataPlane
from quiesce.fsm.ports.outcome import AbortReason, RestoreFailed, SkipReason, Unavailable
from quiesce.object_store import BucketStore
from quiesce.participants.data_plane import log_sink
from quiesce.participants.data_plane.joining import join_calls
from quiesce.participants.data_plane.log_lines import LineEncoder
from quiesce.participants.data_plane.log_participant import LogPart
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.row_index import RowsDamaged
from quiesce.storage.disk import appender, durable
from quiesce.storage.folder.draft import FolderDraft, FolderPart
from quiesce.storage.folder.reader import open_snapshot, verify_snapshot
from quiesce.storage.parts.shared_log import line_of
from tests.conformance.data_planes import KeepsEverything
from tests.released import HERE, unpack
from tests.unit.participants.data_plane.rows import capture_rows
from tests.unit.participants.data_plane.support import Histories, changes, content, fill, restored


@contextlib.asynccontextmanager
async def logged(root, segment_bytes=3000, store=None):
    plane = LogDataPlane(root, segment_bytes)
    store = store or FolderStore(root)
    rows = LogPart(plane)
    rows.has_tail = False
    engine = Engine(Config(), store, [Histories(), rows, KeepsEverything()])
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


FAILURES = [(LogPart, "_write_log"), (FolderPart, "finish"), (FolderDraft, "write_manifest")]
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


def test_a_log_of_schema_version_2_has_all_its_rows(tmp_path):
    unpack(HERE / "d6839125" / "jobs" / "stream.tar.xz", tmp_path)
    snapshot = max(tmp_path.glob("job/snapshot_*"))
    manifest = verify_snapshot(snapshot)
    found = LogPart.inspect(open_snapshot(manifest, snapshot.parent).part("data_plane"))
    assert found["capture_rows"] == manifest.facts["data_plane"]["capture_rows"] > 0


def flip_bit(path, offset):
    with path.open("r+b") as file:
        [byte] = os.pread(file.fileno(), 1, offset)
        os.pwrite(file.fileno(), bytes([byte ^ 1]), offset)


def damage(plane, key):
    place = plane.index.rows[CAPTURE][key].place
    flip_bit(plane.writer.folder / plane.writer.name / place.segment.file.path, place.offset + 99)


async def all_calls(plane):
    return await plane.get_rows(CAPTURE, await plane.keys(CAPTURE))


@settings(max_examples=15)
@given(st.floats(0, 0.999), st.booleans())
def test_damage_costs_only_the_rows_that_need_the_lines_that_it_hit(share, truncates):
    rollouts = [capture_rows(f"p{number}", 3, number) for number in range(3)]

    async def check(root):
        async with logged(root, 1 << 20) as (plane, engine):
            for calls in rollouts:
                await play(plane, calls)
            await plane.clear(CAPTURE, rollouts[0])
            snapshot = root / (await engine.save()).snapshot
            places = {key: row.place for key, row in plane.index.rows[CAPTURE].items()}
        [segment] = snapshot.glob("data_plane/rows-*")
        at = int(share * segment.stat().st_size)
        (os.truncate if truncates else flip_bit)(segment, at)
        with pytest.raises(SnapshotRejected, match="A restore still works"):
            verify_snapshot(snapshot)
        async with logged(root) as (plane, engine):
            found = await all_calls(plane)
            verify_snapshot(root / (await engine.save()).snapshot)
        for calls in rollouts[1:]:
            is_spared = not truncates and at < places[next(iter(calls))].offset - 1
            for key, row in calls.items():
                assert found.get(key, row) == row
                if is_spared or at > places[key].offset + places[key].size_bytes:
                    assert key in found

    with tempfile.TemporaryDirectory() as root:
        asyncio.run(check(Path(root)))


async def test_a_signature_covers_the_lines_that_a_row_is_built_from(tmp_path, caplog):
    async with logged(tmp_path, store=FolderStore(tmp_path, key=b"k" * 32)) as (plane, engine):
        for name in ("p0", "p1"):
            await plane.put(call := f"{name}/call-1", {"text": f"real {name}"})
            await plane.put_joined(name, await plane.find(CAPTURE, [call]), {"reward": 1}, {})
            await plane.clear(CAPTURE, [call])
        await engine.save()
    [segment] = tmp_path.glob("snapshot_*/data_plane/rows-*")
    real = segment.read_bytes().split(b"\n")[1].rpartition(b" ")[0]
    forged = line_of(real.partition(b" ")[2].replace(b"real", b"fake"))
    segment.write_bytes(segment.read_bytes().replace(real, forged))
    async with logged(tmp_path, store=FolderStore(tmp_path, key=b"k" * 32)) as (plane, _):
        assert list(await plane.keys(TRAIN)) == ["p1"]
    assert segment.name in caplog.text


@pytest.mark.parametrize("segment_bytes", [3000, 1 << 20])
async def test_saves_to_a_bucket_get_past_a_damaged_segment(tmp_path, segment_bytes):
    def on_node(name):
        store = BucketStore(f"file://{tmp_path}/bucket", staging=tmp_path / name)
        return logged(tmp_path / name, segment_bytes, store)

    (tmp_path / "bucket").mkdir()
    intact = capture_rows("p1", 9, 1)
    async with on_node("first") as (plane, engine):
        await play(plane, hit := capture_rows("p0", 2))
        await play(plane, intact)
        await plane.catch_up()
        damage(plane, min(hit))
        await engine.save()
        assert isinstance(await engine.save(), Saved)
        with pytest.raises(RowsDamaged) as raised:
            await all_calls(plane)
        assert raised.value.keys == list(hit)
    async with on_node("second") as (plane, _):
        assert await all_calls(plane) == intact


async def test_space_follows_the_live_rows_while_a_long_rollout_plays(tmp_path):
    calls = capture_rows("long", 40)
    async with logged(tmp_path, 50_000) as (plane, engine):
        sink = plane._sink_factory("policy")
        encoder = LineEncoder()
        for key, row in calls.items():
            await sink.put_turn(key, row, encoder)
            await plane.put("short/call-1", {"text": key.ljust(50_000)})
            await plane.clear(CAPTURE, ["short/call-1"])
            saved = await engine.save()
            plane.tail.release_before_cut()
        live_bytes = sum(line.place.size_bytes for line in plane.index.live.values())
        assert max(size_of_log(tmp_path), saved.size_bytes) < 2 * live_bytes + 120_000
        assert len(plane.index.segments) < 10
    async with logged(tmp_path) as (plane, _):
        assert await all_calls(plane) == calls


async def test_a_rollout_continues_after_a_restore_was_rolled_back(tmp_path):
    *earlier, last = (calls := capture_rows("p0", 4)).items()
    async with logged(tmp_path) as (plane, engine):
        await engine.save()
        sink = plane._sink_factory("policy")
        encoder = LineEncoder()
        for call in earlier:
            await sink.put_turn(*call, encoder)
        failing = mock.patch.object(LogPart, "reconcile", side_effect=OSError(errno.EIO, "failed"))
        with failing, pytest.raises(RestoreFailed):
            await engine.restore()
        await sink.put_turn(*last, encoder)
        assert await all_calls(plane) == calls


async def test_a_turn_waits_for_a_full_disk(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(appender, "RETRY_EVERY_S", 0)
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

    def fsync(_):
        raise OSError(errno.ENOSPC, "full")

    async with logged(tmp_path) as (_, engine):
        with monkeypatch.context() as patch:
            patch.setattr(Histories, "prepare", prepare)
            for _ in range(2):
                assert (await engine.save()).reason is AbortReason.UNAVAILABLE
            patch.setattr(os, "fsync", fsync)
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
