"""Files that a node uploads directly to the bucket."""

import hashlib

import obstore
import pytest
from obstore.store import MemoryStore

from quiesce.fsm.ports.store import FileEntry
from quiesce.storage.bucket.direct import BucketAddress
from quiesce.storage.bucket.tails import Tail

DRAFT = "tmp_000003-000007_abcdef01"
FILES = {"data/1": Tail(FileEntry("gym/file", 4, hashlib.sha256(b"data").hexdigest()))}


@pytest.fixture
def objects():
    obstore.put(store := MemoryStore(), "root.json", b"ours")
    return store


def test_a_node_that_sees_another_bucket_cannot_open_an_uploader(objects, tmp_path):
    with pytest.raises(FileNotFoundError):
        BucketAddress(objects, b"theirs").open(tmp_path)


def test_only_intact_files_are_uploaded_and_none_twice(objects, tmp_path):
    uploader, file = BucketAddress(objects, b"ours").open(tmp_path), tmp_path / DRAFT / "gym/file"
    file.parent.mkdir(parents=True)
    file.write_bytes(b"dxta")
    with pytest.raises(OSError, match="gym/file"):
        uploader.upload(DRAFT, FILES)
    file.write_bytes(b"data")
    uploader.upload(DRAFT, FILES)
    file.unlink()
    uploader.upload(DRAFT, FILES)
    assert obstore.get(objects, "data/1").bytes() == b"data"
