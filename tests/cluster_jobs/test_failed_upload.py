"""A save in which a node cannot upload its large file to the bucket."""

import errno
import hashlib
import os

import pytest
from obstore.store import MemoryStore

from quiesce import Config, Engine, Participant, Saved
from quiesce.fsm.ports.store import FileEntry
from quiesce.storage.bucket.direct import NodeUploader
from quiesce.storage.bucket.store import BucketStore
from quiesce.storage.parts.transfer import FileCache

pytestmark = pytest.mark.cluster


class Node(Participant):
    """A participant that writes a large file to its own disk, behind an in-process relay."""

    name = "gym"

    def __init__(self, disk, store):
        from quiesce.jobs.cluster.relay import Relay
        from quiesce.jobs.cluster.transfer import RelayConnection, RelayTransfer

        self.disk, self.data, relay = disk, b"", Relay()
        relay._root, relay._cache = disk, FileCache(disk, "relay")
        self.connection = RelayConnection("relay", relay, FileCache(store.root, "relay"))
        self.transfer = RelayTransfer(lambda _: self.connection, store.root, store)
        store.reported_parts = frozenset({self.name})

    async def commit(self, attempt):
        self.data, draft = os.urandom(2 << 20), attempt.folder
        file = FileEntry("gym/file", len(self.data), hashlib.sha256(self.data).hexdigest())
        (self.disk / draft / "gym").mkdir(parents=True)
        (self.disk / draft / file.path).write_bytes(self.data)
        await self.transfer.fetch(draft, {"agent/0": [file]})
        attempt.note([file])
        return {}


async def test_a_failed_upload_falls_back_to_the_trainer_in_the_same_save(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EACCES, "the credentials have expired")

    store = BucketStore(objects := MemoryStore(), tmp_path / "trainer")
    engine = Engine(Config(), store, [node := Node(tmp_path / "node", store)])
    await engine.save()
    await node.connection.probe
    direct = await engine.save()
    assert not (store.root / direct.snapshot / "gym/file").exists()

    monkeypatch.setattr(NodeUploader, "upload", refuse)
    saved = await engine.save()
    await engine.close()
    assert isinstance(saved, Saved)
    assert not node.connection.uploads

    elsewhere = BucketStore(objects, tmp_path / "elsewhere")
    engine = Engine(Config(), elsewhere, [Node(tmp_path / "other node", elsewhere)])
    restored = await engine.restore()
    await engine.close()
    assert (elsewhere.root / restored.snapshot / "gym/file").read_bytes() == node.data
