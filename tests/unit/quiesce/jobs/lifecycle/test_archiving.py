"""An archive stays within its limits, moves to a bucket, and can be read there."""

import contextlib
import os
from unittest import mock

import pytest

from quiesce import Archive, FolderStore, MemoryStore
from quiesce.jobs.lifecycle import archiving
from quiesce.jobs.lifecycle.archiving import ArchiveRetention
from quiesce.object_store import BucketStore
from quiesce.participants.histories.archive import RolloutArchive
from quiesce.query.archive_files import MOVED, files_in
from quiesce.query.bucket_archive import BucketArchive
from quiesce.query.search import Search, read
from quiesce.storage.bucket.requests import Bucket
from quiesce.util.parsing import size_bytes
from tests.jobs.model import until
from tests.unit.participants.histories.support import ended, ids_in

IDS = [f"p{number}" for number in range(40)]


@pytest.fixture
def url(tmp_path):
    (tmp_path / "bucket").mkdir()
    return f"file://{tmp_path}/bucket"


@contextlib.asynccontextmanager
async def running(root, **settings):
    archive = RolloutArchive(root / "rollouts")
    async with ArchiveRetention(Archive(**settings), MemoryStore()).running(archive):
        yield archive


async def play(root, ids, **settings):
    async with running(root, **settings) as archive:
        for name in ids:
            await archive.keep(ended(name), 1)


@pytest.mark.parametrize("moves", [False, True])
async def test_the_oldest_rollouts_are_deleted_by_size_and_by_age(tmp_path, url, moves):
    bucket, folder = (url, tmp_path / "bucket/rollouts") if moves else (None, tmp_path / "rollouts")
    await play(tmp_path, IDS, max_size="10kB", bucket=bucket)
    assert 7_000 < sum(file.stat().st_size for file in files_in(folder)) <= 10_000
    left = ids_in(bucket or folder)
    assert left == IDS[-len(left) :]

    (folder / "notes.txt").touch()
    for file in folder.iterdir():
        os.utime(file, (1e9, 1e9))
    await play(tmp_path, ["new"], max_age="7d", bucket=bucket)
    assert ids_in(bucket or folder) == ["new"]
    assert len(list(folder.iterdir())) == 2 + moves


async def test_files_move_while_rollouts_finish(tmp_path, url, monkeypatch):
    monkeypatch.setattr(archiving, "CHECK_EVERY_S", 0.001)
    monkeypatch.setattr(archiving, "UPLOAD_EVERY_S", 0.005)
    async with running(tmp_path, bucket=url) as archive:
        for name in IDS:
            await archive.keep(ended(name), 1)
        await until(lambda: not files_in(archive.folder))
        assert ids_in(url) == IDS


async def test_the_next_start_moves_what_is_left(tmp_path, url):
    with mock.patch.object(Bucket, "upload", side_effect=ConnectionResetError):
        await play(tmp_path, ["p0"], bucket=url)
    (left,) = files_in(tmp_path / "rollouts")
    left.write_bytes(left.read_bytes() + b'{"torn')
    await play(tmp_path, ["p1"], bucket=url)
    assert (ids_in(url), left.exists()) == (["p0", "p1"], False)


async def test_another_writer_does_not_overwrite_its_moved_file(tmp_path, url):
    other = RolloutArchive(tmp_path / "rollouts")
    for name in IDS[:2]:
        await other.keep(ended(name), 1)
        await play(tmp_path, [], bucket=url)
    assert ids_in(url) == IDS[:2]


async def test_one_rollout_is_read_without_the_others(tmp_path, url):
    await play(tmp_path, IDS, bucket=url)
    with mock.patch.object(Bucket, "download", side_effect=AssertionError):
        assert list(read(url, rollout_id="p7")) == [ended("p7")]


@pytest.mark.parametrize("index", [b"", b"[1,[]]", b"\xff"])
async def test_a_file_is_readable_without_a_valid_index(tmp_path, url, index):
    await play(tmp_path, IDS[:2], bucket=url)
    next(tmp_path.rglob("*.index")).write_bytes(index)
    assert ids_in(url) == IDS[:2]


async def test_a_search_follows_a_file_that_moves_meanwhile(tmp_path, url):
    await (store := FolderStore(tmp_path / "root")).open()
    await store.close()
    await play(store.root, ["p0"])
    search = Search(store.root, None, None, pytest.fail, bucket=BucketArchive(url))
    await play(store.root, [], bucket=url)
    assert search.one("p0").history == ended("p0")


def test_sizes_have_decimal_and_binary_units():
    assert [*map(size_bytes, ["1e3", "7B", "2 GB", "2g", "1.5KiB"])] == [1e3, 7, 2e9, 2e9, 1536]


@pytest.mark.parametrize("name", ["max_size", "max_age"])
@pytest.mark.parametrize("value", [0, -1, True, "", "lots", "1,5GB", float("nan")])
def test_a_wrong_limit_is_refused(name, value):
    with pytest.raises(ValueError, match=name):
        Archive(**{name: value})


@pytest.mark.parametrize("bucket", [True, "", "folder"])
def test_a_wrong_bucket_is_refused(bucket):
    with pytest.raises(ValueError, match="URL"):
        ArchiveRetention(Archive(bucket=bucket), MemoryStore())


@contextlib.asynccontextmanager
async def saving(url, staging, key=None):
    """Yield the archive of a job with a bucket, its retention, and what each of its saves calls."""
    staging.mkdir(exist_ok=True)
    store = BucketStore(url, staging, key=key)
    archive = RolloutArchive(staging / "rollouts")
    retention = ArchiveRetention(Archive(), store)
    async with retention.running(archive):
        yield archive, retention, store.upload_archive


async def test_each_save_uploads_the_new_lines_until_the_complete_file_replaces_them(tmp_path, url):
    async with saving(url, tmp_path / "one") as (archive, _, save):
        for count, name in enumerate(IDS[:3], 1):
            await archive.keep(ended(name), 1)
            save()
            save()
            assert list(read(url)) == [ended(name) for name in IDS[:count]]
        assert len(list(tmp_path.glob("bucket/rollouts/tails/*"))) == 3
        search = Search(url, None, None, pytest.fail)
        runs = search.runs()
    assert not list(tmp_path.glob("bucket/rollouts/tails/*"))
    assert [search.load(run).history for run in runs] == [ended(name) for name in IDS[:3]]
    assert ids_in(url) == ids_in(archive.folder) == IDS[:3]


async def test_a_tail_whose_response_was_lost_does_no_harm(tmp_path, url):
    async with saving(url, tmp_path / "one") as (archive, _, save):
        await archive.keep(ended("p0"), 1)
        BucketArchive(url).upload_tail(*files_in(archive.folder), 0)
        await archive.keep(ended("p1"), 1)
        save()
        assert list(read(url)) == [ended("p0"), ended("p1")]


@pytest.mark.parametrize("key", [None, b"k" * 32], ids=["unsigned", "signed"])
async def test_another_disk_gets_the_files_that_it_lacks_unless_they_escape_its_key(
    tmp_path, url, key
):
    async with saving(url, tmp_path / "one") as (lost, _, save):
        for name in IDS[:2]:
            await lost.keep(ended(name), 1)
            save()
        async with saving(url, tmp_path / "two", key) as (archive, retention, _):
            await archive.keep(ended("p2"), 2)
            await retention.synchronize(archive)
        assert ids_in(archive.folder) == (["p2"] if key else IDS[:3])
        assert (archive.folder / MOVED).exists() == (retention.bucket is None) == bool(key)
        assert ids_in(url) == IDS[:3]


async def test_a_save_waits_only_for_the_last_file_of_earlier_starts(tmp_path, url):
    (tmp_path / "one").mkdir()
    for number, name in enumerate(IDS[:3]):
        await RolloutArchive(tmp_path / "one/rollouts").keep(ended(name), number)
        os.utime(files_in(tmp_path / "one/rollouts")[-1], (1e9 + number, 1e9 + number))
    with mock.patch.object(BucketArchive, "upload", side_effect=ConnectionResetError):
        async with saving(url, tmp_path / "one") as (_, _, save):
            save()
    assert ids_in(url) == ["p2"]
    async with saving(url, tmp_path / "one"):
        pass
    assert ids_in(url) == IDS[:3]
