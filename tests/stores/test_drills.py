"""A job on a third-party store restores on an empty disk, whatever happens to a request (F9)."""

from __future__ import annotations

import random
import signal
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
from attrs import evolve, frozen
from obstore.store import ObjectStore

from quiesce.storage.bucket.requests import PIECE_BYTES, Bucket
from tests import sampling
from tests.counts import KINDS
from tests.s3 import own_environment
from tests.stores.job import STEPS, client, job, job_attempt
from tests.stores.relay import Answer, Request, relay
from tests.stores.servers import NAMES, running
from tests.unit.storage.bucket.support import Trainer, log_objects, restored, started

pytestmark = pytest.mark.crashes
STRIDE = 10  # A sampled run kills the job at one in this many requests.


@frozen
class Place:
    kind: str
    port: int
    prefix: str = ""

    def new(self) -> Place:
        return evolve(self, prefix=uuid.uuid4().hex)

    def client(self, through: int | None = None) -> ObjectStore:
        return client(self.kind, through or self.port, self.prefix)


@pytest.fixture(scope="module", params=NAMES)
def server(request, tmp_path_factory) -> Iterator[Place]:
    folder = tmp_path_factory.mktemp(request.param)
    with own_environment(folder), running(request.param, folder) as port:
        yield Place(request.param, port)


@pytest.fixture
def place(server: Place) -> Place:
    return server.new()


@pytest.fixture
def held(server: Place, pytestconfig: pytest.Config) -> Callable[..., None]:
    """Return a function that counts the faults that a drill survived, for the `--counts` table."""

    def count(drill: str, times: int = 1) -> None:
        pytestconfig.stash[KINDS][f"{NAMES[server.kind]:32}{drill}"] += times

    return count


def is_commit(request: Request) -> bool:
    return request.method == "PUT" and "snapshots" in request.path


def killed_at(number: int, place: Place, disks: Path) -> tuple[list[Request], int]:
    """Run the job and kill it at request `number`.

    Return the undelivered requests that were in flight, and the number of commits that had arrived.
    The list is empty if the job ended before that request.
    """
    delivered, on_the_way = list[Request](), list[Request]()

    def fate(request: Request) -> Answer | None:
        if len(delivered) + 1 < number:
            delivered.append(request)
            return request.deliver()
        on_the_way.append(request)
        process.kill()
        return None

    disks.mkdir()
    with relay(place.port, fate) as port:
        command = [sys.executable, "-m", job.__module__, place.kind, str(port), place.prefix, disks]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            said, _ = process.communicate()
    assert process.returncode == (-signal.SIGKILL if on_the_way else 0)
    published = sum(map(is_commit, delivered))
    assert len(said.split()) <= published, "it reported a snapshot that the store never got"
    return on_the_way, published


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("lands", ["at once", "after the next attempt"])
async def test_a_job_killed_at_any_request_restores_on_an_empty_disk(server, lands, tmp_path, held):
    for number in sampling.numbers(partial(sampling.some, of=f"{server.kind} {lands}"), STRIDE):
        place, disks = server.new(), tmp_path / str(number)
        on_the_way, published = killed_at(number, place, disks)
        if not on_the_way:
            assert published == STEPS[-1]
            return
        if lands == "at once":
            last = on_the_way.pop(0)
            last.deliver()
            published += is_commit(last)
        assert await job_attempt(place.client(), disks / "empty", 7) == published, number
        for request in on_the_way:
            request.deliver()
        assert await job_attempt(place.client(), disks / "empty too", 8) == 7, number
        held(f"killed at a request, which lands {lands}")


@pytest.mark.parametrize("fault", ["answer lost", 409, 429, 503])
async def test_a_job_loses_nothing_when_every_request_fails_once(place, fault, tmp_path, held):
    """Each request fails the first time it is sent. Only PUT requests can get a 409."""
    sent = Counter[tuple[str, str]]()

    def fate(request: Request) -> Answer | None:
        sent[request.method, request.path] += 1
        if sent[request.method, request.path] % 2 == 0 or (
            fault == 409 and request.method != "PUT"
        ):
            return request.deliver()
        held(f"request failed once: {fault}")
        if fault == "answer lost":
            request.deliver()
            return None
        return fault, [], b""

    with relay(place.port, fate) as port:
        await job(place.client(port), tmp_path)
    bucket = Bucket(place.client())
    assert len(bucket.names("snapshots")) == 1
    assert {name.partition("/")[0] for name in bucket.names("data")} == {"000002"}
    assert await job_attempt(place.client(), tmp_path / "empty", 7) == STEPS[-1]


async def test_the_tail_of_the_log_reaches_an_empty_disk(place, tmp_path, held):
    trainer = Trainer(await started(place.client(), tmp_path / "lost"))
    await trainer.save()
    for number in range(24):
        trainer.upload(number)
        if number == 5:
            await trainer.save()
    assert await restored(place.client(), tmp_path / "empty") == list(range(6, 24))
    trainer.uploader.delete_all()
    await trainer.store.close()
    assert log_objects(place.client()) == []
    held("restored from the tail of its log")


def test_a_bulk_delete_continues_past_missing_objects(place, held):
    bucket, names = Bucket(place.client()), [f"data/{number:02}" for number in range(40)]
    for name in names[1::2]:
        assert bucket.create(name, b"data")
    bucket.delete(names)
    assert bucket.names("data") == {}
    held("deleted in bulk, every other one gone before", len(names))


def test_a_large_file_is_downloaded_intact(place, held):
    bucket, data = Bucket(place.client()), random.Random(0).randbytes(PIECE_BYTES + 1000)
    if place.kind == "gcs":  # The emulator does not support multipart uploads.
        place.client().put("large", data, use_multipart=False)
    else:
        bucket.upload("large", len(data), iter([data]))
        held("uploaded in pieces")
    assert b"".join(bucket.download("large", len(data))) == data
    held("downloaded in pieces")
