"""Snapshots in an object store: uploads, restores on other machines, and who may publish (F9)."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import obstore
import pytest
from attrs import evolve
from obstore.store import MemoryStore as Objects

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import Publication, SavedSnapshot
from quiesce.storage.bucket import requests as bucket
from quiesce.storage.bucket import uploads
from quiesce.storage.bucket.store import BucketStore
from quiesce.storage.folder.maintenance import read_catalog
from quiesce.storage.folder.reader import list_snapshots
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.format.manifest import encode
from tests import s3
from tests.folders import body, folders, newest, save, save_turns, sealed
from tests.unit.storage.bucket.support import contents, names, started


@pytest.fixture
def objects() -> Objects:
    return Objects()


@pytest.fixture
def _unpacked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat every file as large, so that it becomes an object of its own."""
    monkeypatch.setattr(uploads, "LARGE_BYTES", 1)


async def another_machine(objects: Any, disk: Path) -> tuple[BucketStore, SavedSnapshot]:
    """Open a store on an empty disk. Return it and the snapshot that a restore would use."""
    store = BucketStore(objects, disk)
    await store.open()
    saved = await newest(store)
    assert saved is not None
    return store, saved


# -- another machine -------------------------------------------------------------------------------


async def test_an_empty_disk_downloads_the_newest_snapshot_and_all_manifests(
    objects: Objects, tmp_path: Path
) -> None:
    store = await started(objects, tmp_path / "one")
    older, newer = await save(store, 1), await save(store, 2)
    await store.close()
    store, saved = await another_machine(objects, tmp_path / "two")
    assert saved.id == newer
    assert [row["step"] for row in saved.part("tq").records("rows")] == [2, 2, 2]
    assert (store.root / newer / "gym/agent/agent0/continuations.jsonl").exists()
    # For other snapshots only the manifest is downloaded. It is enough to select, list and prune.
    assert [path.name for path in (store.root / older).iterdir()] == ["manifest.json"]
    assert [summary.problem for summary in list_snapshots(store.root)] == [None, None]
    await store.close()


async def test_the_same_disk_needs_no_download(objects: Objects, tmp_path: Path) -> None:
    store = await started(objects, tmp_path / "one")
    snapshot = await save(store)
    await store.close()
    obstore.delete(objects, names(objects, "data"))
    store = await started(objects, tmp_path / "one")
    assert folders(store.root, "snapshot") == [snapshot]
    await store.close()


async def test_a_damaged_copy_is_replaced(objects: Objects, tmp_path: Path) -> None:
    store = await started(objects, tmp_path / "one")
    snapshot = await save(store)
    (store.root / snapshot / "tq/rows.jsonl").write_text("torn")
    saved = await newest(store)
    assert saved is not None
    assert len(list(saved.part("tq").records("rows"))) == 3
    assert folders(store.root, "tmp") == folders(store.root, "trash") == []
    await store.close()


async def test_a_split_restore_continues_on_another_host(objects: Objects, tmp_path: Path) -> None:
    """Each of the two processes has its own disk (R8, F6.6)."""
    store = await started(objects, tmp_path / "one")
    snapshot = await save(store)
    await store.close()
    driver = BucketStore(objects, tmp_path / "driver")
    await driver.open()
    fence = await driver.begin_restore(None)
    await driver.close()
    controller = BucketStore(objects, tmp_path / "controller")
    saved = await controller.take_over(fence, snapshot)
    assert saved is not None
    assert len(list(saved.part("tq").records("rows"))) == 3
    await controller.restored(saved)
    await save(controller)
    await controller.close()


@pytest.mark.parametrize("damage", ["gone", "changed"])
@pytest.mark.parametrize("large_bytes", [1, 1000])
async def test_damage_in_the_bucket_is_refused(objects, tmp_path, monkeypatch, damage, large_bytes):
    monkeypatch.setattr(uploads, "LARGE_BYTES", large_bytes)
    store = await started(objects, tmp_path / "one")
    older, before = await save(store, 1), contents(objects)
    newer = await save(store, 2)
    await store.close()
    (name,) = contents(objects) - before
    obstore.delete(objects, name)
    if damage == "changed":
        obstore.put(objects, name, b"{}")
    store = BucketStore(objects, tmp_path / "two")
    await store.open()
    with pytest.raises(SnapshotRejected, match=rf"{newer}.*tq/rows.jsonl: .*{name}"):
        await newest(store)
    saved = await newest(store, if_bad="older")
    assert saved is not None
    assert saved.id == older
    await store.restored(saved)
    saved = await newest(store)
    assert saved is not None
    assert saved.id == older, "what was refused is not on the line any more"
    await store.close()


def files(objects: Objects, snapshot: str) -> list[dict[str, Any]]:
    manifest = bytes(obstore.get(objects, f"snapshots/{snapshot}.json").bytes())
    found: list[dict[str, Any]] = json.loads(manifest)["files"]
    return found


# -- what is uploaded ------------------------------------------------------------------------------


async def test_files_that_snapshots_share_are_uploaded_once(
    objects: Objects, tmp_path: Path
) -> None:
    store = await started(objects, tmp_path / "one")
    turns = {f"p{number}": 0 for number in range(500)}
    await save_turns(store, turns)
    before = set(names(objects, "data"))
    second = await save_turns(store, turns | {"p7": 1})
    new = [obstore.head(objects, name)["size"] for name in set(names(objects, "data")) - before]
    assert sum(new) < 5_000, "one record, and an index"
    await store.close()
    store, saved = await another_machine(objects, tmp_path / "two")
    assert saved.id == second
    assert {row["key"]: row["turn"] for row in saved.part("tq").records("rows")} == (
        turns | {"p7": 1}
    )
    await store.close()


@pytest.mark.usefixtures("_unpacked")
async def test_a_failed_save_keeps_the_uploads_that_it_finished(objects, tmp_path, monkeypatch):
    sizes, first_is_done, upload = [], threading.Event(), bucket.Bucket.upload

    def fail_the_second_once(self, name, size_bytes, content):
        if size_bytes == 3 and size_bytes not in sizes:
            first_is_done.wait()
            sizes.append(size_bytes)
            raise ConnectionResetError
        upload(self, name, size_bytes, content)
        sizes.append(size_bytes)
        first_is_done.set()

    async def new_draft():
        draft = await store.begin(await store.fence())
        async with draft.part("tq") as part:
            part.document("first", 1)
            part.document("second", 22)
        return draft

    store = await started(objects, tmp_path / "one")
    monkeypatch.setattr(bucket.Bucket, "upload", fail_the_second_once)
    with pytest.raises(ConnectionResetError):
        await store.seal(failed := await new_draft(), body())
    await store.discard(failed)
    await store.seal(await new_draft(), body())
    assert (sizes[:-1], len(contents(objects))) == ([2, 3, 3], 2)
    await store.close()


@pytest.mark.usefixtures("_unpacked")
def test_a_large_file_is_uploaded_and_downloaded_in_pieces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bucket, "PIECE_BYTES", 10_000)
    turns = {f"p{number}": number for number in range(200)}  # 200 kB

    async def main(served: s3.Bucket) -> None:
        store = await started(served.store(), tmp_path / "one")
        await save_turns(store, turns)
        await store.close()
        uploaded = [request for request in served.requests if request.startswith("PUT run7/data/")]
        served.requests.clear()
        store, saved = await another_machine(served.store(), tmp_path / "two")
        assert {row["key"]: row["turn"] for row in saved.part("tq").records("rows")} == turns
        await store.close()
        asked = [request for request in served.requests if request.startswith("GET run7/data/")]
        assert len(uploaded) == len(asked) > 20
        assert served.pieces == {}

    with s3.served() as served:
        asyncio.run(main(served))


async def test_nothing_is_uploaded_before_the_seal(objects: Objects, tmp_path: Path) -> None:
    """With `release_at="cut"`, all participants have resumed by the time of the seal."""
    store = await started(objects, tmp_path / "one")
    draft = await store.begin(await store.fence())
    async with draft.part("tq") as part:
        part.document("loader", {"place": 3})
    assert names(objects, "data") == []
    await store.seal(draft, body())
    assert len(contents(objects)) == 1
    assert names(objects, "snapshots") == []
    await store.close()


async def test_cancelling_a_save_stops_its_upload(
    objects: Objects, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When the engine's deadline passes, the snapshot is discarded and its files are swept."""
    uploading, go_on = threading.Event(), threading.Event()
    upload = bucket.Bucket.upload

    def slow(self: bucket.Bucket, name: str, size_bytes: int, content: Iterator[bytes]) -> None:
        uploading.set()
        assert go_on.wait(30)
        upload(self, name, size_bytes, content)

    store = await started(objects, tmp_path / "one")
    monkeypatch.setattr(bucket.Bucket, "upload", slow)
    sealing = asyncio.ensure_future(sealed(store))
    await asyncio.to_thread(uploading.wait, 30)
    sealing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await sealing
    await store.fence()  # The cancelled upload does not block the next disk operation.
    go_on.set()
    await store.close()
    assert names(objects, "data") == []


@pytest.mark.usefixtures("_unpacked")
async def test_data_is_deleted_with_the_last_snapshot_that_refers_to_it(
    objects: Objects, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quiesce.storage.parts.log.SEGMENT_BYTES", 10_000)
    store = await started(objects, tmp_path / "one", keep_latest=1)
    turns = {f"p{number}": 0 for number in range(500)}
    first = await save_turns(store, turns)
    theirs = ["data/000001/notes.txt", "lineage/notes.txt", "snapshots/notes.txt"]
    for name in theirs:
        obstore.put(objects, name, b"not ours")
    aborted = await sealed(store, 5)  # This draft is uploaded but never published.
    await store.discard(aborted)
    second = await save_turns(store, turns | {"p7": 1})
    shared = {file["sha256"] for file in files(objects, first)}
    await store.prune()
    assert all(obstore.head(objects, name) for name in theirs)
    obstore.delete(objects, theirs)
    assert names(objects, "snapshots") == [f"snapshots/{second}.json"]
    named = {f"data/000001/{file['sha256']}" for file in files(objects, second)}
    assert contents(objects) == named
    assert shared & {name.rpartition("/")[2] for name in named}
    again = await sealed(store, 5)  # The files that were swept are uploaded again.
    await store.publish(again)
    await store.close()
    store = await started(objects, tmp_path / "two")
    assert folders(store.root, "snapshot") == [second, again.id]
    await store.close()


async def test_a_manifest_that_cannot_be_read_keeps_its_data(
    objects: Objects, tmp_path: Path
) -> None:
    store = await started(objects, tmp_path / "one", keep_latest=1)
    await save(store, 1)
    before = names(objects, "data")
    await store.close()
    (manifest,) = names(objects, "snapshots")
    obstore.put(objects, manifest, b"{}")
    store = BucketStore(objects, tmp_path / "two", keep_latest=1)
    await store.open()
    await store.restored(None)
    await save(store, 2)
    await store.prune()
    assert set(before) < set(names(objects, "data"))
    await store.close()


# -- who may publish -------------------------------------------------------------------------------


async def test_a_controller_that_starts_elsewhere_takes_over(
    objects: Objects, tmp_path: Path
) -> None:
    old = await started(objects, tmp_path / "one")
    await save(old)
    late = await sealed(old)
    new = await started(objects, tmp_path / "two")
    assert await old.publish(late) == Publication(published=False)
    with pytest.raises(BlockingIOError, match=r"2\) has taken this folder over"):
        await old.begin(await old.fence())
    with pytest.raises(BlockingIOError, match=r"2\) has taken this folder over"):
        await old.prune()
    await save(new)
    await old.close()
    await new.close()


async def test_a_late_snapshot_of_a_replaced_controller_is_not_restored(
    objects: Objects, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old controller checks the incarnation before the new one starts, and commits after."""
    old = await started(objects, tmp_path / "one")
    first = await save(old)
    late = await sealed(old)
    new = await started(objects, tmp_path / "two")
    with monkeypatch.context() as patch:
        patch.setattr(old._root, "newest_incarnation", lambda: 1)
        assert (await old.publish(late)).published
    await old.close()
    await new.close()
    third = BucketStore(objects, tmp_path / "three")
    await third.open()
    saved = await newest(third)
    assert saved is not None
    assert saved.id == first
    left = read_catalog(third.root).of(late.id).left
    assert "taken by a controller that another one had replaced" in str(left)
    await third.close()


async def test_one_of_two_controllers_that_start_at_once_is_refused(
    objects: Objects, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = BucketStore(objects, tmp_path / "one"), BucketStore(objects, tmp_path / "two")
    await first.open()
    monkeypatch.setattr(second._root, "newest_incarnation", lambda: 0)
    with pytest.raises(BlockingIOError, match="another controller"):
        await second.open()
    await save(first)
    await first.close()


async def test_a_commit_that_arrives_after_its_timeout_is_rejected(
    objects: Objects, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client has given up on the request, but its bytes are still in flight (S2)."""
    create = bucket.Bucket.create
    held: list[tuple[str, bytes]] = []

    def late(self: bucket.Bucket, name: str, data: bytes) -> bool:
        if name.startswith("snapshots/") and not held:
            held.append((name, data))
            raise OSError(110, "injected")
        return create(self, name, data)

    store = await started(objects, tmp_path / "one")
    draft = await sealed(store)
    monkeypatch.setattr(bucket.Bucket, "create", late)
    assert await store.publish(draft) == Publication(published=False)
    with pytest.raises(obstore.exceptions.AlreadyExistsError):
        obstore.put(objects, *held[0], mode="create")
    assert await newest(store) is None
    snapshot = await save(store)
    await store.close()
    store = await started(objects, tmp_path / "two")
    assert folders(store.root, "snapshot") == [snapshot]
    await store.close()


async def test_another_writers_commit_object_is_not_overwritten(
    objects: Objects, tmp_path: Path
) -> None:
    store = await started(objects, tmp_path / "one")
    draft = await sealed(store)
    theirs = f"snapshots/{draft.id}.json"
    obstore.put(objects, theirs, b"{}")
    assert await store.publish(draft) == Publication(published=False)
    assert bytes(obstore.get(objects, theirs).bytes()) == b"{}"
    await store.close()


def test_a_lost_response_to_the_commit_does_not_lose_the_snapshot(tmp_path: Path) -> None:
    """An S3 client resends a put whose response was lost, and is told that the object exists."""

    async def main(served: s3.Bucket) -> None:
        store = await started(served.store(), tmp_path / "one")
        draft = await sealed(store)
        served.fault = lambda method, name: "cut after" if first(f"{method} {name}") else None
        assert await store.publish(draft) == Publication(True, True)
        commit = f"PUT run7/snapshots/{draft.id}.json"
        assert served.requests.count(commit) == 2
        await store.close()

    seen: set[str] = set()

    def first(request: str) -> bool:
        return request.startswith("PUT") and not (request in seen or seen.add(request))

    with s3.served() as served:
        asyncio.run(main(served))


# -- what does not belong together -----------------------------------------------------------------


async def test_a_folder_of_another_root_is_refused(objects: Objects, tmp_path: Path) -> None:
    store = FolderStore(tmp_path / "one")
    await store.open()
    await save(store)
    await store.close()
    with pytest.raises(OSError, match=r"copy of a root other than .*new staging folder"):
        await BucketStore(objects, tmp_path / "one").open()
    assert names(objects, "") == []


@pytest.mark.parametrize("path", ["../../outside", "/outside", "tq//x", "./x", "tq/..", "tq/x\0"])
def test_a_manifest_cannot_name_a_file_outside_its_snapshot(
    objects: Objects, tmp_path: Path, path: str
) -> None:
    """Write access to the bucket must not give write access to this host (F5)."""

    async def main() -> None:
        store = await started(objects, tmp_path / "one")
        draft = await store.begin(await store.fence())
        async with draft.part("tq") as part:
            part.document("loader", {})
        entry = draft.files[0]
        draft._files = {path: evolve(entry, path=path)}
        obstore.put(objects, f"snapshots/{draft.id}.json", encode(draft.manifest(body(), None)))
        await store.close()
        with pytest.raises(SnapshotRejected, match="not a valid path in a snapshot"):
            await started(objects, tmp_path / "two")

    asyncio.run(main())
    assert sorted(path.name for path in tmp_path.iterdir()) == ["one", "two"]
    assert not Path("/outside").exists()
