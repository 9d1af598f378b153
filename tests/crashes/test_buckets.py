"""Over a faulty network, a snapshot in a bucket is complete or absent, and is reported as such."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from obstore.store import LocalStore
from obstore.store import MemoryStore as Objects

from quiesce.fsm.ports.store import Publication
from quiesce.storage.bucket.store import BucketStore
from quiesce.storage.folder import draft
from quiesce.storage.folder.reader import read_manifest, verify_snapshot
from tests.faults.network import Fault, FaultyNetwork
from tests.folders import folders, newest, save, sealed

FIRST = "snapshot_000001-000001"
MOST_REQUESTS = 200  # A controller that starts, restores, saves and prunes sends about 40.


@pytest.fixture(autouse=True)
def _look_again_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(draft, "POLL_EVERY_S", 0.0)


async def controller(objects: Objects, disk: Path) -> BucketStore:
    """Open a store on a machine with this disk, and continue from the newest snapshot."""
    store = BucketStore(objects, disk, keep_latest=1)
    try:
        await store.open()
        await store.restored(await newest(store))
    except BaseException:
        await store.close()
        raise
    return store


async def life(objects: Objects, disk: Path) -> tuple[str, Publication] | None:
    """Run a controller up to its first snapshot. Return None if it fails before publishing."""
    with contextlib.suppress(OSError):
        store = await controller(objects, disk)
        try:
            draft = await sealed(store, 7)
            publication = await store.publish(draft)
            with contextlib.suppress(OSError):
                await store.prune()
            return draft.id, publication
        finally:
            await store.close()
    return None


async def check_bucket(objects: Objects, disk: Path, done: tuple[str, Publication] | None) -> None:
    """With an empty disk and a healthy network, check that the publication was reported correctly,
    that every snapshot is intact, and that the next save works."""
    store = BucketStore(objects, disk)
    await store.open()
    there = folders(disk, "snapshot")
    assert FIRST in there or (done is not None and done[1].published)
    for snapshot in there:
        store._root.check(read_manifest(disk / snapshot))
        verify_snapshot(disk / snapshot)
    found = await newest(store)
    assert found is not None
    if done is not None:
        snapshot, publication = done
        assert publication.published == (snapshot in there) == (found.id == snapshot)
        assert publication.durable == publication.published
    await store.restored(found)
    await save(store)
    await store.close()


@pytest.mark.tries("request to a bucket lost")
@pytest.mark.parametrize("lasting", [1, 5])
@pytest.mark.parametrize("fault", ["not sent", "no answer", "sent twice"])
def test_every_request_may_fail(
    tmp_path: Path,
    fault: Fault,
    lasting: int,
    monkeypatch: pytest.MonkeyPatch,
    tried: Callable[[], None],
) -> None:
    """Fail request 1, 2, 3 and so on, until a controller finishes without reaching that number."""
    monkeypatch.setattr(os, "fsync", lambda fd: None)  # There are no power cuts here, so skip it.

    async def attempt(fail_at: int) -> FaultyNetwork:
        disks, objects = tmp_path / str(fail_at), Objects()
        disks.mkdir()
        store = BucketStore(objects, disks / "first")
        await store.open()
        assert await save(store) == FIRST
        await store.close()
        network = FaultyNetwork(fail_at, fault, lasting)
        with pytest.MonkeyPatch.context() as patch:
            network.install(patch)
            done = await life(objects, disks / "second")
        if fault == "sent twice" or not network.reached:  # The save must then succeed.
            assert done is not None
            assert done[1] == Publication(True, True)
        await check_bucket(objects, disks / "third", done)
        return network

    seen: set[str] = set()
    for fail_at in range(1, MOST_REQUESTS):
        network = asyncio.run(attempt(fail_at))
        seen.update(network.failed)
        if not network.reached:
            assert seen == {"put", "get", "list", "delete"}
            return
        tried()
    pytest.fail(f"a controller makes {MOST_REQUESTS} requests and more")


BEFORE_COMMIT = ["begun", "file_written", "sealed_file", "manifest_written", "sealed", "uploaded"]
AFTER_COMMIT = ["renamed", "claimed", "pruned_to_trash"]


@pytest.mark.tries("controller with a bucket killed")
@pytest.mark.parametrize("point", BEFORE_COMMIT + AFTER_COMMIT)
def test_a_kill_at_any_point_leaves_a_restorable_snapshot(
    tmp_path: Path, point: str, tried: Callable[[], None]
) -> None:
    """The next controller restores the same snapshot, on the same disk or on an empty one."""
    bucket, disk = tmp_path / "bucket", tmp_path / "disk"
    objects = LocalStore(bucket, mkdir=True)

    async def one_saved() -> None:
        store = BucketStore(objects, disk)
        await store.open()
        assert await save(store) == FIRST
        await store.close()

    async def restored(disk: Path) -> str:
        store = BucketStore(objects, disk)
        await store.open()
        saved = await newest(store)
        await store.close()
        assert saved is not None
        assert len(list(saved.part("tq").records("rows"))) == 3
        return saved.id

    asyncio.run(one_saved())
    child = subprocess.run(
        [sys.executable, "-m", "tests.faults.bucket_publisher", str(bucket), str(disk)],
        env=os.environ | {"QUIESCE_CRASH_AT": point},
        check=False,
        timeout=60,
    )
    assert child.returncode == -signal.SIGKILL, f"{point} was never reached"
    tried()
    expected = FIRST if point in BEFORE_COMMIT else "snapshot_000002-000002"
    for place in (disk, tmp_path / "empty"):
        assert asyncio.run(restored(place)) == expected
