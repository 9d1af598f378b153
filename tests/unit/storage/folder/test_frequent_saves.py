"""In a job, a save's cost follows what changed, and each snapshot stays complete."""

import contextlib
import errno
import os
import random
from pathlib import Path

import pytest

from quiesce.fsm.ports.store import RestoredRecords
from quiesce.storage.disk import durable
from quiesce.storage.folder.reader import open_snapshot, strays_in, verify_snapshot
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.parts import log
from tests.folders import body, folders, newest


class Saver:
    """Saves {part: {collection: {key: value}}}, and then checks all snapshots."""

    def __init__(self, root):
        self.root = root
        self.store = FolderStore(root)
        self.store.saves_often = True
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


async def test_a_save_fsyncs_exactly_what_has_changed(tmp_path, monkeypatch):
    synced = []

    async def synced_by(parts):
        """Return the directories below the draft's folder, and the number of all fsyncs."""
        synced.clear()
        await saver.save(parts)
        return sorted(path for path in synced if path.startswith("gym")), len(synced)

    def fsync(fd):
        path = Path(os.readlink(f"/proc/self/fd/{fd}"))
        synced.append("/".join(path.relative_to(tmp_path).parts[1:]) if path.is_dir() else "")

    async with saving(tmp_path) as saver:
        monkeypatch.setattr(os, "fsync", fsync)
        for _ in range(3):
            directories, _ = await synced_by(servers(8))
            assert directories == ["gym", "gym/agent", *servers(8)]
        assert await synced_by(servers(8)) == ([], 4)
        assert await synced_by(servers(8, turn=1)) == ([], 5)
        assert await synced_by(servers(9, turn=1)) == (["gym/agent", "gym/agent/8"], 7)
        assert await synced_by(servers(7, turn=1)) == (["gym/agent"], 5)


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


async def test_all_directories_of_a_reported_part_are_fsynced(tmp_path, monkeypatch):
    synced = set()
    monkeypatch.setattr(os, "fsync", lambda fd: synced.add(os.fstat(fd).st_ino))
    async with saving(tmp_path) as saver:
        saver.store.reported_parts = frozenset({"gym"})
        synced.clear()
        await saver.save(servers(2))
    assert {folder.stat().st_ino for folder in tmp_path.glob("snapshot_*/**/")} <= synced


async def test_a_reader_of_a_pruned_snapshot_on_nfs_fails_no_save(tmp_path, monkeypatch):
    def hide(root, parts):
        file = root.joinpath(*parts)
        file.rename(file.with_name(".nfs0001"))

    monkeypatch.setattr(durable, "remove_below", hide)
    async with saving(tmp_path) as saver:
        for turn in range(5):
            assert await saver.save(servers(1, turn))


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
    monkeypatch.setattr("quiesce.storage.folder.store.SMALL_BYTES", small_bytes)
    monkeypatch.setattr(log, "SEGMENT_BYTES", 1500)
    monkeypatch.setattr(log, "SLACK_BYTES", 1000)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    chance = random.Random(links)

    def most_of(items):
        return [item for item in items if chance.random() < 0.9]

    def records():
        return {key: key * chance.choice([20] * 9 + [1]) for key in most_of("abcdefgh")}

    async with saving(tmp_path) as saver:
        saver.store.saves_often = not small_bytes
        await saver.save({})
        for _ in range(100):
            parts = {part: {n: records() for n in most_of("xyz")} for part in most_of(["a/b", "c"])}
            await saver.save(parts, publish=chance.random() < 0.9)
            if chance.random() < 0.1:
                await saver.restart()
            assert sum(file.stat().st_size for file in tmp_path.rglob("*.log")) < 30_000
