"""A save uploads only new bytes, in few requests, and each snapshot can be put together (F9.2)."""

import gzip
import hashlib
import os
import random
import shutil
from collections import Counter

import obstore
import pytest
from obstore.store import MemoryStore

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import FileEntry
from quiesce.storage.bucket import requests, uploads
from quiesce.storage.bucket.root import BucketRoot
from tests.folders import body
from tests.unit.storage.bucket.support import contents, names, started


@pytest.fixture(autouse=True)
def _no_fsync(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda fd: None)


@pytest.fixture
def sent(monkeypatch):
    """Counts the requests by kind."""

    class Counting:
        def __getattr__(self, name):
            counts[name] += 1
            return getattr(obstore, name)

    counts = Counter()
    monkeypatch.setattr(requests, "obstore", Counting())
    return counts


async def sealed(store, files):
    draft = await store.begin(await store.fence())
    (draft.path / "data_plane").mkdir()
    for name, data in files.items():
        later = b"appended later" if name.endswith(".log") else b""
        (draft.path / "data_plane" / name).write_bytes(data + later)
        draft.note((FileEntry(f"data_plane/{name}", len(data), hashlib.sha256(data).hexdigest()),))
    await store.seal(draft, body())
    return draft


async def save(store, files):
    draft = await sealed(store, files)
    assert (await store.publish(draft)).published
    await store.prune()
    return draft.id


def downloaded(objects, tmp_path, snapshot):
    (folder := tmp_path / os.urandom(8).hex()).mkdir()
    root = BucketRoot(folder, "private", requests.Bucket(objects))
    root.refresh()
    root.check(root.manifest(snapshot))
    return {file.name: file.read_bytes() for file in (folder / snapshot).glob("data_plane/*")}


def size_of(objects, chosen):
    return sum(obstore.head(objects, name)["size"] for name in chosen)


async def test_a_save_uploads_only_what_was_appended(tmp_path, sent):
    store = await started(objects := MemoryStore(), tmp_path / "one", keep_latest=1)
    files = {f"{n}.log": os.urandom(100 if n else 2 << 20) for n in range(20)}
    await save(store, files)
    before = contents(objects)
    sent.clear()
    files = {name: data + b"12345" for name, data in files.items()}
    snapshot = await save(store, files)
    assert sent == {"put": 3, "list": 1, "get": 4, "delete": 2}
    assert size_of(objects, contents(objects) - before) == 20 * 5
    assert downloaded(objects, tmp_path, snapshot) == files
    await store.close()


async def test_a_restore_reads_few_packs_after_many_saves(tmp_path, sent, monkeypatch):
    monkeypatch.setattr(uploads, "MERGE_EVERY", 3)
    store = await started(objects := MemoryStore(), tmp_path / "one", keep_latest=1)
    files = {f"{n}.log": b"" for n in range(10)}
    for _ in range(27 + 3 + 1):
        files = {name: data + os.urandom(10) for name, data in files.items()}
        snapshot = await save(store, files)
    assert len(contents(objects)) == 3
    sent.clear()
    assert downloaded(objects, tmp_path, snapshot) == files
    assert sent["get"] <= 10
    await store.close()


async def test_a_pack_that_is_mostly_unused_is_replaced(tmp_path):
    store = await started(objects := MemoryStore(), tmp_path / "one", keep_latest=1)
    await save(store, {"stays": b"123", "goes": bytes(500_000)})
    await save(store, {"stays": b"123"})
    assert size_of(objects, contents(objects)) == 3
    await store.close()


async def test_any_series_of_changes_can_be_restored(tmp_path, monkeypatch):
    monkeypatch.setattr("quiesce.storage.bucket.root.LIST_EVERY", 5)
    small = {"MERGE_EVERY": 3, "LARGE_BYTES": 1000, "PACK_BYTES": 1500, "SLACK_BYTES": 100}
    for name, value in small.items():
        monkeypatch.setattr(uploads, name, value)
    store = await started(objects := MemoryStore(), tmp_path / "one")
    chance = random.Random(0)
    files = dict.fromkeys(["a.log", "b.log", "c.log", "d", "e"], b"")
    previous = await save(store, files), dict(files)
    for _ in range(60):
        for name, old in files.items():
            rewritten = chance.randbytes(len(old))
            start = chance.choice([*[old] * 12, b"", old[:-1], rewritten, files["a.log"]])
            files[name] = start + chance.randbytes(chance.choice([0, 0, 10, 10, 300, 1200]))
        if chance.random() < 0.2:
            await store.discard(await sealed(store, files))
            await store.prune()
            continue
        snapshot = await save(store, files)
        assert downloaded(objects, tmp_path, previous[0]) == previous[1]
        previous = snapshot, dict(files)
    for _ in range(5):
        await save(store, {})
    assert (contents(objects), len(names(objects, "data"))) == (set(), 2)
    await store.close()


async def test_pruning_during_an_upload_spares_what_it_reuses(tmp_path, monkeypatch):
    store = await started(objects := MemoryStore(), tmp_path / "one")
    await store.discard(await sealed(store, {"a.log": b"1"}))
    run = store._executor.run_concurrently

    async def prune_first(name, function):
        if name == "upload":
            await store.prune()
        return await run(name, function)

    monkeypatch.setattr(store._executor, "run_concurrently", prune_first)
    snapshot = await save(store, {"a.log": b"12"})
    assert downloaded(objects, tmp_path, snapshot) == {"a.log": b"12"}
    await store.close()


@pytest.mark.parametrize(
    "damage",
    [
        lambda text: text,
        lambda text: gzip.compress(text)[:-9],
        lambda text: gzip.compress(text.replace(b"data/", b"../")),
        lambda text: gzip.compress(text.replace(b",0,", b",-1,")),
        lambda text: gzip.compress(text.replace(b",1]", b",2]")),
    ],
)
async def test_a_damaged_layout_is_refused(tmp_path, damage):
    store = await started(objects := MemoryStore(), tmp_path / "one")
    snapshot = await save(store, {"a": b"1"})
    await store.close()
    (name,) = set(names(objects, "data")) - contents(objects)
    obstore.put(objects, name, damage(gzip.decompress(bytes(obstore.get(objects, name).bytes()))))
    with pytest.raises(SnapshotRejected, match=name):
        downloaded(objects, tmp_path, snapshot)


async def test_a_snapshot_keeps_its_data_if_its_local_copy_is_deleted(tmp_path):
    store = await started(objects := MemoryStore(), tmp_path / "one")
    first = await save(store, {"a": b"1"})
    shutil.rmtree(store.root / first)
    await save(store, {"a": b"2"})
    assert downloaded(objects, tmp_path, first) == {"a": b"1"}
    await store.close()
