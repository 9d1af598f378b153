"""Snapshots store each token once, share unchanged rows, and always restore exactly (F8, F11)."""

import asyncio
import contextlib
import json
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.controller import CAPTURE, TRAIN, MemoryDataPlane
from quiesce.participants.data_plane import encoding
from quiesce.participants.data_plane.packed import pack_row, unpack_row
from quiesce.participants.data_plane.tokens import PrefixTree
from tests.unit.participants.data_plane.rows import capture_rows, rows
from tests.unit.participants.data_plane.support import (
    ROWS,
    Counting,
    Plane,
    changes,
    content,
    fill,
    restored,
)


@pytest.mark.parametrize("kind", [MemoryDataPlane, Plane])
async def test_snapshot_size_is_linear_in_the_number_of_tokens_on_any_plane(tmp_path, kind):
    sizes = []
    for turns in (6, 60):
        async with restored(tmp_path / str(turns), kind()) as job:
            await fill(job.plane, 2, turns)
            sizes.append((await job.save())[0])
    assert sizes[1] < 11 * sizes[0]
    assert sizes[1] < 2 * 60 * 300 * (2 * 4 + 11) * 1.1  # ids and logprobs, in base64


async def test_only_what_changes_after_the_precopy_is_written_in_the_pause(tmp_path):
    async with restored(tmp_path) as job:
        plane = job.plane
        await fill(plane)
        job.pausing.meanwhile = [
            lambda: plane.put("late/call-1", {"token_ids": [1]}),
            lambda: plane.put("p1/call-3", {"token_ids": [2]}),
            lambda: plane.clear(TRAIN, ["p0"]),
        ]
        await job.save()
        assert sorted(plane.read_in_pause) == ["late/call-1", "p1/call-3"]
    async with restored(tmp_path) as again:
        assert await content(again.plane) == await content(plane)


async def test_a_row_cleared_during_the_precopy_causes_no_reads_in_the_pause(tmp_path):
    async with restored(tmp_path) as job:
        await fill(job.plane)
        job.plane.on_read = lambda: job.plane.clear(TRAIN, ["p2"])
        await job.save()
        assert job.plane.read_in_pause == []


async def test_a_precopy_that_fails_does_not_fail_the_save(tmp_path):
    async def fail():
        raise OSError("the data plane is away")

    async with restored(tmp_path) as job:
        await fill(job.plane)
        job.plane.on_read = fail
        await job.save()
    async with restored(tmp_path) as again:
        assert await content(again.plane) == await content(job.plane)


async def test_unchanged_rows_are_not_written_again_even_after_a_restore(tmp_path):
    async with restored(tmp_path) as job:
        await fill(job.plane)
        size_bytes, _ = await job.save()
        assert await job.save() == (size_bytes, 0)
    async with restored(tmp_path) as job:
        assert (await job.save())[1] < 300  # an index line
        assert job.plane.read == job.plane.read_in_pause == []
        *_, (key, row) = capture_rows("p1", 31, 1, per_turn=300).items()
        await job.plane.put(key, row)
        assert (await job.save())[1] < 600 * 4 + 300 * 11 + 1000
    async with restored(tmp_path) as again:
        assert await content(again.plane) == await content(job.plane)


async def test_the_tokens_of_cleared_rows_leave_the_snapshot(tmp_path):
    async with restored(tmp_path) as job:
        await fill(job.plane)
        await job.save()
        for partition in (TRAIN, CAPTURE):
            await job.plane.clear(partition, await job.plane.keys(partition))
        assert await job.save() == (0, 0)


saves = st.tuples(changes, changes, st.sampled_from(["continue", "restart", "go back"]))


@given(st.sampled_from([Counting, Plane]), st.lists(saves, min_size=1, max_size=5))
@settings(max_examples=15, deadline=None)
def test_every_snapshot_restores_what_the_plane_held(kind, saves):
    async def change(plane, changes):
        for number, (partition, key, row) in enumerate(changes):
            if row is None:
                await plane.clear(partition, [key])
            else:
                await plane.put_rows(partition, {key: row}, {"number": number})

    async def check(root):
        async with contextlib.AsyncExitStack() as stack:
            job = await stack.enter_async_context(restored(root, kind()))
            for before, meanwhile, then in saves:
                await change(job.plane, before)
                job.pausing.meanwhile = [lambda j=job, c=meanwhile: change(j.plane, c)]
                saved = await job.engine.save()
                expected = await content(job.plane)
                if then == "restart":
                    await job.engine.close()
                    job = await stack.enter_async_context(restored(root, kind()))
                elif then == "go back":
                    await change(job.plane, before)
                    await job.engine.restore(snapshot=saved.snapshot)
                assert await content(job.plane) == expected
        async with restored(root) as last:
            assert await content(last.plane) == expected

    with tempfile.TemporaryDirectory() as root, pytest.MonkeyPatch.context() as patch:
        patch.setattr("quiesce.storage.folder.draft.SMALL_BYTES", 0)
        asyncio.run(check(Path(root)))


def encoded(row):
    plain, packed = encoding.split_row(pack_row(row, PrefixTree()))
    encoding.collect_chunks(packed, chunks := {})
    saved = encoding.encode_columns(packed), list(map(encoding.encode_chunk, chunks.values()))
    return plain, *json.loads(json.dumps(saved))


@given(rows)
def test_encoding_keeps_every_value(row):
    plain, columns, chunks = encoded(row)
    decoded = encoding.decode_columns(columns, encoding.decode_chunks(chunks))
    assert repr(unpack_row(plain | decoded)) == repr(row)


def test_a_chunk_whose_tokens_do_not_match_its_id_is_refused():
    _, _, chunks = encoded(ROWS[0])
    chunks[0]["tokens"]["data"] = "AAAA"
    with pytest.raises(ValueError, match="does not match its id"):
        encoding.decode_chunks(chunks)


def test_an_array_of_zeros_keeps_its_length():
    _, columns, _ = encoded({"logprobs": [0.0] * 20})
    assert unpack_row(encoding.decode_columns(columns, {})) == {"logprobs": [0.0] * 20}


@pytest.mark.parametrize(
    "damage",
    [
        lambda columns, chunks: chunks.clear(),
        lambda columns, chunks: chunks[0].update(start=1),
        lambda columns, chunks: chunks[0].update(parent="0" * 32),
        lambda columns, chunks: chunks[0]["tokens"].update(data="AAAA"),
        lambda columns, chunks: columns["token_ids"][0].__setitem__(2, 10**6),
        lambda columns, chunks: columns["logprobs"].update(planes=[8]),
        lambda columns, chunks: columns["logprobs"].update(planes=[]),
        lambda columns, chunks: columns["logprobs"].update(type="u"),
        lambda columns, chunks: columns.update(logprobs=3),
    ],
)
def test_invalid_columns_and_chunks_are_refused(damage):
    _, columns, chunks = encoded(ROWS[0])
    damage(columns, chunks)
    with pytest.raises(ValueError, match=r"chunk|planes|Invalid|Expected"):
        encoding.decode_columns(columns, encoding.decode_chunks(chunks))
