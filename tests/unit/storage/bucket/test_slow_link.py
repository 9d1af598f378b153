"""Large objects cross a link that is slower than obstore's own time limit allows."""

import threading
import time
from functools import partial

import obstore
import pytest
from obstore.store import MemoryStore

from quiesce.storage.bucket.requests import IN_FLIGHT_BYTES, PIECE_BYTES, SMALL_BYTES, Bucket
from quiesce.storage.disk.tree import run_parallel


@pytest.mark.parametrize("size_bytes", [SMALL_BYTES + 1, PIECE_BYTES + SMALL_BYTES + 1])
def test_a_large_transfer_outlasts_the_limit_of_other_requests(served, monkeypatch, size_bytes):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "id")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    monkeypatch.setenv("AWS_TIMEOUT", "100ms")
    served.fault = lambda *_: time.sleep(0.2)
    bucket, content = Bucket("s3://b/run7"), b"x" * size_bytes
    bucket.upload("large", size_bytes, iter([content]))
    assert b"".join(bucket.download("large", size_bytes)) == content
    assert served.requests.count("PUT run7/large") == -(-size_bytes // PIECE_BYTES)


def test_uploads_fill_the_link_and_no_more(monkeypatch):
    most = IN_FLIGHT_BYTES // PIECE_BYTES
    together, in_flight, counts = threading.Barrier(most), set(), []

    def put(_, name, data):
        in_flight.add(name)
        together.wait()
        time.sleep(0.05)
        counts.append(len(in_flight))
        in_flight.remove(name)

    monkeypatch.setattr(obstore, "put", put)
    bucket, content = Bucket(MemoryStore()), bytes(PIECE_BYTES)
    names = map(str, range(2 * most))
    run_parallel([partial(bucket.upload, name, PIECE_BYTES, iter([content])) for name in names])
    assert max(counts) == most


def test_a_failed_upload_leaves_room_for_the_next():
    def unreadable():
        raise OSError(5, "cannot read")
        yield

    bucket = Bucket(MemoryStore())
    for _ in range(3):
        with pytest.raises(OSError, match="cannot read"):
            bucket.upload("huge", 10_000 * IN_FLIGHT_BYTES, unreadable())
