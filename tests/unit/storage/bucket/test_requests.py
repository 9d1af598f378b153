"""Object stores with conflicts, missing features or narrow permissions (F9.3, F9.7)."""

from __future__ import annotations

import errno
import traceback

import pytest
from obstore.store import LocalStore, MemoryStore

from quiesce.fsm.ports.store import Publication
from quiesce.storage.bucket.requests import Bucket
from quiesce.storage.bucket.root import BucketRoot
from quiesce.storage.bucket.store import BucketStore
from tests import s3
from tests.faults.network import FaultyNetwork
from tests.folders import sealed
from tests.stores.job import job_attempt

CONFLICT, DENIED = s3.Refused(409, "ConditionalRequestConflict"), s3.Refused(403, "AccessDenied")
NAMES = [f"data/{number:02}" for number in range(40)]


def refuse(served: s3.Bucket, begins: str, answer: s3.Refused, times: int = 10_000) -> None:
    """Refuse the next `times` requests that start with `begins`, responding with `answer`."""
    answers = iter([answer] * times)
    served.fault = lambda *asked: (
        next(answers, None) if " ".join(asked).startswith(begins) else None
    )


# -- conflicts and lost answers --------------------------------------------------------------------


@pytest.mark.parametrize("name", ["root.json", "lineage", "data", "snapshots"])
async def test_a_put_is_sent_again_after_a_conflict(served, tmp_path, name):
    refuse(served, f"PUT run7/{name}", CONFLICT, times=2)
    await job_attempt(served.store(), tmp_path / "one", 1)
    assert await job_attempt(served.store(), tmp_path / "two", 2) == 1


async def test_a_start_that_fails_on_repeated_conflicts_does_not_affect_the_next(served, tmp_path):
    refuse(served, "PUT", CONFLICT, times=3)
    with pytest.raises(OSError, match=r"\(409\).*root.json"):
        await job_attempt(served.store(), tmp_path / "one", 1)
    assert await job_attempt(served.store(), tmp_path / "one", 1) == 0


async def test_an_empty_identity_in_the_folder_is_replaced(served, tmp_path):
    (tmp_path / "root.json").touch()
    await job_attempt(served.store(), tmp_path, 1)
    assert (tmp_path / "root.json").read_bytes() == served.objects["run7/root.json"]


async def test_a_commit_in_flight_is_never_reported_as_unpublished(served, tmp_path):
    store = BucketStore(served.store(), tmp_path / "one")
    await store.open()
    draft = await sealed(store, 1)
    manifest = (store.root / draft.name / "manifest.json").read_bytes()

    def lands_late(method: str, key: str) -> s3.Refused | None:
        if served.requests.count(f"PUT {key}") == 20:
            served.objects[key] = manifest
        return CONFLICT if method == "PUT" and key not in served.objects else None

    served.fault = lands_late
    assert await store.publish(draft) == Publication(True, True)
    await store.close()


@pytest.mark.parametrize("fault", ["not sent", "no answer"])
def test_a_conditional_put_without_a_response_is_sent_again(monkeypatch, fault):
    FaultyNetwork(1, fault).install(monkeypatch)
    bucket = Bucket(MemoryStore())
    assert bucket.create("name", b"ours")
    assert not bucket.create("name", b"theirs")


# -- what a store lacks ----------------------------------------------------------------------------


async def test_a_store_that_ignores_conditions_is_refused_from_the_first_start(served, tmp_path):
    served.conditions = False
    for disk in ("one", "one", "two"):
        with pytest.raises(
            OSError, match=r"conditional puts \(If-None-Match\).*second create-only put"
        ):
            await job_attempt(served.store(), tmp_path / disk, 1)
    assert list(served.objects) == ["run7/root.json"]


async def test_a_root_on_a_store_that_ignores_conditions_stays_intact(served, tmp_path):
    await job_attempt(served.store(), tmp_path / "one", 1)
    served.conditions, before = False, dict(served.objects)
    with pytest.raises(OSError, match="move the prefix"):
        await job_attempt(served.store(), tmp_path / "two", 2)
    assert served.objects == before


@pytest.mark.parametrize("status", [400, 501])
async def test_a_store_that_rejects_conditions_is_refused(served, tmp_path, status):
    refuse(served, "PUT", s3.Refused(status, "NotImplemented"))
    with pytest.raises(OSError, match=rf"conditional puts.*{status}.*NotImplemented"):
        await job_attempt(served.store(), tmp_path, 1)


async def test_a_client_with_conditions_turned_off_is_refused(served, tmp_path):
    with pytest.raises(OSError, match=r"conditional puts.*disabled"):
        await job_attempt(served.store(conditional_put="disabled"), tmp_path, 1)


async def test_a_store_whose_listings_lag_is_refused(served, tmp_path, monkeypatch):
    monkeypatch.setattr(s3, "listed", lambda bucket, prefix: s3.listing({}))
    with pytest.raises(OSError, match="does not list what was just written"):
        await job_attempt(served.store(), tmp_path, 1)


# -- deleting --------------------------------------------------------------------------------------


@pytest.fixture
def full(served: s3.Bucket) -> Bucket:
    served.objects.update({f"run7/{name}": b"data" for name in NAMES})
    return Bucket(served.store())


def test_a_missing_object_does_not_stop_the_deletion_of_the_others(tmp_path):
    """A local folder responds to the deletion of a missing object as GCS does."""
    bucket = Bucket(LocalStore(tmp_path))
    for name in NAMES[1:]:
        bucket.create(name, b"data")
    bucket.delete(NAMES)
    assert bucket.names("data") == {}


@pytest.mark.parametrize("status", [400, 404, 405, 501])
def test_without_bulk_delete_objects_are_deleted_one_by_one(served, full, status):
    refuse(served, "POST", s3.Refused(status, "NotImplemented"))
    full.delete(NAMES[:1])
    served.requests.clear()
    full.delete(NAMES[1:])
    assert served.objects == {}
    assert "POST " not in served.requests


def test_objects_that_cannot_be_deleted_are_counted_and_named(served, full):
    served.locked = {"run7/data/03", "run7/data/30"}
    with pytest.raises(PermissionError, match=r"2 of 40 objects.*AccessDenied.*data/03"):
        full.delete(NAMES)
    assert served.objects.keys() == served.locked


def test_an_unavailable_store_is_not_sent_a_delete_for_every_object(served, full):
    refuse(served, "", s3.Refused(503, "SlowDown"))
    with pytest.raises(OSError, match=r"40 of 40 objects.*SlowDown"):
        full.delete(NAMES)
    assert f"DELETE run7/{NAMES[-1]}" not in served.requests


# -- permissions and errors ------------------------------------------------------------------------


async def test_inspecting_a_root_sends_only_get_requests(served, tmp_path):
    await job_attempt(served.store(), tmp_path / "one", 1)
    served.requests.clear()
    root = BucketRoot(tmp_path, "private", Bucket(served.store()))
    root.refresh()
    root.check(root.manifest(*root.snapshots()))
    assert {request.split()[0] for request in served.requests} == {"GET"}


async def test_a_denied_read_means_absent_only_if_the_listing_agrees(served, tmp_path):
    served.fault = lambda method, key: (
        DENIED if method == "GET" and key and key not in served.objects else None
    )
    await job_attempt(served.store(), tmp_path / "one", 1)
    refuse(served, "GET run7/snapshots", DENIED)
    with pytest.raises(PermissionError, match="AccessDenied"):
        await job_attempt(served.store(), tmp_path / "two", 2)


@pytest.mark.parametrize(
    ("status", "said", "code", "advice"),
    [
        (404, "NoSuchBucket", errno.EREMOTEIO, "NoSuchBucket; check the name of the bucket"),
        (301, "PermanentRedirect", errno.EREMOTEIO, "set AWS_REGION"),
        (400, "AuthorizationHeaderMalformed", errno.EREMOTEIO, "set AWS_REGION"),
        (400, "ExpiredToken", errno.EACCES, "ExpiredToken; .*aws sso login"),
        (403, "InvalidAccessKeyId", errno.EACCES, "InvalidAccessKeyId; .*AWS_PROFILE"),
    ],
)
async def test_an_error_gives_advice_and_does_not_leak_the_token(
    served, tmp_path, *, status, said, code, advice
):
    refuse(served, "", s3.Refused(status, said))
    with pytest.raises(OSError, match=advice) as caught:
        await job_attempt(served.store(), tmp_path, 1)
    assert caught.value.errno == code
    assert "caller's token" not in "".join(traceback.format_exception(caught.value))
