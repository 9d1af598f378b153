"""Successive snapshots share their record logs, and each stays complete."""

import contextlib
import errno
import os
import random

import pytest

from quiesce.fsm.ports.store import RestoredRecords
from quiesce.storage.disk import durable
from quiesce.storage.folder.reader import open_snapshot, strays_in, verify_snapshot
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.parts import log
from tests.folders import body, folders, newest


@pytest.fixture(autouse=True)
def _share_small_records(monkeypatch):
    monkeypatch.setattr("quiesce.storage.folder.draft.SMALL_BYTES", 0)


class Saver:
    """Saves {part: {collection: {key: value}}}, and then checks all snapshots."""

    def __init__(self, root):
        self.root = root
        self.store = FolderStore(root)
        self.expected = {}
        self.restored = {}

    async def save(self, parts, *, publish=True):
        draft = await self.store.begin(await self.store.fence())
        try:
            for folder, collections in parts.items():
                async with draft.part(folder) as part:
                    for name, values in collections.items():
                        stale, write = part.keyed(name, values, self.restored.get((folder, name)))
                        for key in stale:
                            write(key, [key, values[key]])
            await self.store.seal(draft, body())
        except OSError:
            publish = False
        if publish:
            await self.store.publish(draft)
            await self.store.prune()
            self.expected[draft.id] = parts
            self.restored = {}
        else:
            await self.store.discard(draft)
        self.check()
        return publish

    def check(self):
        for snapshot in folders(self.root, "snapshot"):
            manifest = verify_snapshot(self.root / snapshot)
            assert not strays_in(self.root / snapshot, manifest)
            for folder, collections in self.expected[snapshot].items():
                saved = open_snapshot(manifest, self.root).part(folder)
                for name, values in collections.items():
                    assert sorted(map(tuple, saved.records(name))) == sorted(values.items())

    async def restart(self):
        await self.store.close()
        await self.store.open()
        await self.store.restored(snapshot := await newest(self.store))
        for folder, collections in self.expected[snapshot.id].items():
            saved = snapshot.part(folder)
            for name in collections:
                records = {key: (value, at) for (key, value), at in saved.located(name)}
                self.restored[folder, name] = RestoredRecords(saved, name, records)


@contextlib.asynccontextmanager
async def saving(root):
    saver = Saver(root)
    await saver.store.open()
    try:
        yield saver
    finally:
        await saver.store.close()
    assert folders(root, "trash") == []


def servers(count, turn=0):
    """Return parts of which only the first depends on `turn`."""
    return {
        f"gym/agent/{number}": {name: {"r": 0 if number else turn} for name in "ab"}
        for number in range(count)
    }


@pytest.mark.parametrize("operation", ["write", "fsync"])
async def test_a_log_is_not_used_again_after_a_disk_error(tmp_path, monkeypatch, operation):
    write = os.write

    def fail(fd, *_):
        write(fd, b"torn")
        raise OSError(errno.EIO, "as the test ordered")

    async with saving(tmp_path) as saver:
        await saver.save(servers(1))
        with monkeypatch.context() as patch:
            patch.setattr(os, operation, fail)
            assert not await saver.save(servers(1, turn=1))
        assert await saver.save(servers(1, turn=1))
        assert len({file.name for file in tmp_path.rglob("*.log")}) == 2


async def test_a_writer_that_outlasts_a_restore_leaves_no_records_to_reuse(tmp_path):
    async with saving(tmp_path) as saver:
        store = saver.store
        draft = await store.begin(await store.fence())
        async with draft.precopy("part") as part:
            _, write = part.keyed("a", {"r": 1})
            write("r", ["r", "from before the restore"])
            await store.discard(draft)
            await store.begin_restore(None)
            await store.restored(None)
        assert await saver.save({"part": {"a": {"r": 1}}})


@pytest.mark.sampled(2)
@pytest.mark.parametrize("links", ["all", "of named files", "none"])
@pytest.mark.parametrize("small_bytes", [0, 200])
async def test_snapshots_hold_what_was_saved_and_space_is_reclaimed(
    tmp_path, monkeypatch, links, small_bytes
):
    link = durable.link

    def limited_link(fd, *target):
        return links != "none" and os.fstat(fd).st_nlink and link(fd, *target)

    if links != "all":
        monkeypatch.setattr(durable, "link", limited_link)
    monkeypatch.setattr("quiesce.storage.folder.draft.SMALL_BYTES", small_bytes)
    monkeypatch.setattr(log, "SEGMENT_BYTES", 1500)
    monkeypatch.setattr(log, "SLACK_BYTES", 1000)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    chance = random.Random(links)

    def most_of(items):
        return [item for item in items if chance.random() < 0.9]

    def records():
        return {key: key * chance.choice([20] * 9 + [1]) for key in most_of("abcdefgh")}

    async with saving(tmp_path) as saver:
        await saver.save({})
        for _ in range(100):
            parts = {part: {n: records() for n in most_of("xyz")} for part in most_of(["a/b", "c"])}
            await saver.save(parts, publish=chance.random() < 0.9)
            if chance.random() < 0.1:
                await saver.restart()
            assert sum(file.stat().st_size for file in tmp_path.rglob("*.log")) < 30_000
