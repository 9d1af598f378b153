"""The tail of the row log reaches another disk through the bucket (F9.12)."""

from __future__ import annotations

import gzip
import os
import shutil
from pathlib import Path
from typing import Any

import obstore
import pytest
from obstore.store import MemoryStore

from quiesce.storage.bucket import log_uploader
from quiesce.storage.parts.shared_log import (
    FOLDER,
    LogWriter,
    line_of,
)
from tests import s3
from tests.folders import newest
from tests.unit.storage.bucket.support import Trainer, log_objects, restored, started

KEY = b"k" * 32


@pytest.fixture
def objects() -> MemoryStore:
    return MemoryStore()


@pytest.fixture
async def start(objects, tmp_path):
    """Return a function that starts a trainer on a new disk, and takes its first snapshot."""
    stores = []

    async def start_trainer(place: Any = objects, key: bytes | None = None) -> Trainer:
        stores.append(await started(place, tmp_path / f"trainer{len(stores)}", key=key))
        trainer = Trainer(stores[-1], key)
        await trainer.save()
        return trainer

    yield start_trainer
    for store in stores:
        await store.close()


@pytest.mark.parametrize("key", [None, KEY], ids=["unsigned", "signed"])
@pytest.mark.parametrize("cut", [0, 1, 9, 10, 11, 25, 30])
async def test_an_empty_disk_gets_the_lines_after_the_cut(start, objects, tmp_path, cut, key):
    trainer = await start(key=key)
    position = trainer.cut()
    for number in range(1, 31):
        trainer.append(number)
        if number == cut:
            position = trainer.cut()
        if number % 3 == 0:
            trainer.upload()
    await trainer.save(position)
    assert len(trainer.segments()) > 2
    assert await restored(objects, tmp_path / "empty", key) == list(range(cut + 1, 31))


async def test_only_new_whole_lines_are_uploaded(start, objects, tmp_path):
    trainer = await start()
    trainer.upload(1, 2)
    trainer.upload()
    assert len(log_objects(objects)) == 1
    line = b"\n%b 00000000\n" % line_of(b"3")
    with trainer.segments()[0].open("ab", buffering=0) as file:
        for piece in (line[:20], line[20:]):
            file.write(piece)
            trainer.upload()
    assert await restored(objects, tmp_path / "empty") == [1, 2, 3]


async def test_a_backlog_is_sent_in_small_objects(start, objects, tmp_path, monkeypatch):
    monkeypatch.setattr(log_uploader, "OBJECT_BYTES", 100)
    trainer = await start()
    numbers = [*range(20), 10**300, *range(20, 30)]
    trainer.upload(*numbers)
    contents = [bytes(obstore.get(objects, name).bytes()) for name in log_objects(objects)]
    *sizes, longest = sorted(len(gzip.decompress(content)) for content in contents)
    assert max(sizes) <= 100 < longest
    assert await restored(objects, tmp_path / "empty") == numbers


@pytest.mark.parametrize("damage", ["missing", "empty", "cut off", "flipped", "shortened"])
@pytest.mark.parametrize("index", range(12))
async def test_a_bad_object_ends_the_tail(start, objects, tmp_path, damage, index):
    trainer = await start()
    for number in range(12):
        trainer.upload(number)
    holds_line = [
        name
        for name in log_objects(objects)
        if line_of(b"%d" % index) in gzip.decompress(bytes(obstore.get(objects, name).bytes()))
    ]
    data = bytes(obstore.get(objects, holds_line[0]).bytes())
    obstore.delete(objects, holds_line[0])
    replacements = {
        "empty": b"",
        "cut off": data[:-1],
        "flipped": data[:20] + bytes([data[20] ^ 1]) + data[21:],
        "shortened": gzip.compress(gzip.decompress(data)[:-9]),
    }
    if damage in replacements:
        obstore.put(objects, holds_line[0], replacements[damage])
    assert await restored(objects, tmp_path / "empty") == list(range(index))


async def test_a_forged_line_ends_a_signed_tail(start, objects, tmp_path):
    trainer = await start(key=KEY)
    trainer.upload(1)
    LogWriter(trainer.log.folder, trainer.log.name).append([line_of(b"2")])
    trainer.upload(3)
    assert await restored(objects, tmp_path / "empty", KEY) == [1]


@pytest.mark.parametrize("replacement", [[], [7], [7, 8, 9]])
async def test_lines_that_replace_unsynced_ones_are_not_skipped(
    start, objects, tmp_path, replacement
):
    trainer = await start()
    trainer.upload(1)
    synced_bytes = trainer.segments()[0].stat().st_size
    trainer.upload(2)
    os.truncate(trainer.segments()[0], synced_bytes)
    trainer.upload(*replacement)
    trainer.upload(2, 3)
    assert await restored(objects, tmp_path / "empty") == [1, *replacement, 2, 3]


@pytest.mark.parametrize("local", ["older", "damaged", "newer"])
async def test_a_disk_with_a_copy_of_the_log_gets_the_longer_tail(start, objects, tmp_path, local):
    trainer = await start()
    trainer.upload(*range(5))
    copy = Path(shutil.copytree(trainer.store.root, tmp_path / "copy"))
    trainer.upload(*range(5, 20))
    trainer.append(20)
    if local != "older":
        shutil.copytree(trainer.log.folder, copy / FOLDER, dirs_exist_ok=True)
    if local == "damaged":
        first = copy / trainer.segments()[0].relative_to(trainer.store.root)
        first.write_bytes(first.read_bytes().replace(b" 2 ", b" 3 "))
    assert await restored(objects, copy) == list(range(21 if local == "newer" else 20))


async def test_a_restore_in_a_running_job_leaves_its_log_alone(start):
    trainer = await start()
    trainer.upload(1, 2)
    [segment] = trainer.segments()
    os.truncate(segment, 10)
    await newest(trainer.store)
    assert segment.stat().st_size == 10


@pytest.mark.parametrize("fault", ["cut before", "cut after"])
async def test_an_outage_is_caught_up(start, served: s3.Bucket, tmp_path, fault):
    trainer = await start(served.store())
    trainer.upload(0)
    served.fault = lambda *_: fault
    for number in range(1, 20):
        with pytest.raises(OSError, match="upload"):
            trainer.upload(number)
    served.fault = lambda *_: None
    trainer.upload()
    assert await restored(served.store(), tmp_path / "empty") == list(range(20))


async def test_a_failing_download_does_not_count_as_the_end(start, served: s3.Bucket, tmp_path):
    trainer = await start(served.store())
    trainer.upload(1)
    served.fault = lambda _, key: s3.Refused(503, "SlowDown") if key.endswith(".log") else None
    with pytest.raises(OSError, match="SlowDown"):
        await restored(served.store(), tmp_path / "empty")
    served.fault = lambda *_: None
    assert await restored(served.store(), tmp_path / "empty") == [1]


async def test_what_a_snapshot_has_saved_meanwhile_is_skipped(start, objects, tmp_path):
    trainer = await start()
    trainer.upload(0)
    trainer.append(*range(1, 30))
    await trainer.save()
    for segment in trainer.segments()[:-1]:
        segment.unlink()
    trainer.upload(30)
    await trainer.store.prune()
    assert len(log_objects(objects)) == 1
    assert await restored(objects, tmp_path / "empty") == [30]


async def test_no_line_arrives_before_the_histories_that_it_finishes(objects, tmp_path):
    def upload_archive() -> None:
        raise ConnectionResetError

    store = await started(objects, tmp_path / "one")
    first = Trainer(store)
    await first.save()
    store.upload_archive = upload_archive
    first.append(1)
    with pytest.raises(ConnectionResetError):
        store.log_uploader(first.log).upload_next()
    await store.close()
    assert log_objects(objects) == []


async def test_pruning_keeps_only_the_tail_of_the_newest_snapshot(start, objects):
    trainer = await start()
    for number in range(3):
        trainer.upload(number)
    position = trainer.cut()
    trainer.upload(3)
    before = log_objects(objects)
    await trainer.save(position)
    assert log_objects(objects) == before[2:]
    trainer.uploader.delete_all()
    assert log_objects(objects) == []


async def test_a_dead_trainers_tail_stays_until_the_next_snapshot(start, objects, tmp_path):
    (await start()).upload(1)
    store = await started(objects, tmp_path / "two")
    await store.prune()
    await store.close()
    assert await restored(objects, tmp_path / "three") == [1]
    await start()
    assert log_objects(objects) == []


async def test_a_replaced_trainer_cannot_change_the_new_tail(start, objects, tmp_path):
    old = await start()
    old.upload(1)
    new = await start()
    new.upload(10)
    old.upload(2)
    with pytest.raises(BlockingIOError):
        await old.save()
    before = log_objects(objects)
    old.upload(3)
    assert log_objects(objects) == before
    old.uploader.delete_all()
    new.upload(11)
    assert await restored(objects, tmp_path / "empty") == [10, 11]
