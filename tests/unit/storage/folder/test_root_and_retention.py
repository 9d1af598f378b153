"""FolderStore and its folders: the lock, the sweep, damage, quarantine, retention."""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import Publication, SnapshotSelector
from quiesce.storage.disk import durable, tree
from quiesce.storage.folder.reader import list_snapshots, read_manifest, verify_snapshot
from quiesce.storage.folder.store import FolderStore
from tests.folders import (
    FORMATS,
    PART,
    TOPOLOGY,
    folders,
    gone_on,
    newest,
    newest_id,
    root_with,
    save,
    sealed,
    times,
)


async def two_saved(root: Path) -> tuple[Path, Path]:
    """Save two snapshots, close the store, and return the older and the newer folder."""
    store = await root_with(root, 2)
    await store.close()
    older, newer = folders(root, "snapshot")
    return root / older, root / newer


# -- opening -------------------------------------------------------------------------------------


@pytest.mark.parametrize("place", ["file/root", "missing/root", "file"])
def test_a_root_that_cannot_be_used_gives_one_clear_error(tmp_path: Path, place: str) -> None:
    (tmp_path / "file").write_text("x")
    with pytest.raises(OSError, match=r"cannot use the folder.*must be writable") as caught:
        asyncio.run(FolderStore(tmp_path / place).open())
    assert caught.value.filename == str(tmp_path / place)
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_a_store_must_be_opened_first(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"not open: call open\(\) first"):
        asyncio.run(FolderStore(tmp_path).fence())
    with pytest.raises(ValueError, match="keep_latest must be at least 1"):
        FolderStore(tmp_path, keep_latest=0)


async def test_unpublished_folders_are_swept_and_unknown_ones_are_left_alone(
    tmp_path: Path,
) -> None:
    root = tmp_path / "root"

    store = await root_with(root, 1)
    await sealed(store)
    await store.close()
    strangers = [
        "tmp_mine",
        "trash_mine",
        "snapshot_old",
        "notes",
        "tmp_000001-000001_0123abcd\n",
    ]
    for name in [*strangers, "trash_snapshot_000001-000009_0123abcd"]:
        (root / name / "inside").mkdir(parents=True)
    store = await gone_on(root)
    await store.close()
    assert all((root / name / "inside").is_dir() for name in strangers)
    assert not [name for name in folders(root, "tmp") if name not in strangers]
    assert not [name for name in folders(root, "trash") if name not in strangers]
    assert folders(root, "snapshot")[0] == "snapshot_000001-000001"


async def test_a_root_that_lost_its_lineage_never_reuses_an_incarnation(tmp_path: Path) -> None:
    """Such a root does not count as empty either, even with `if_none="start"` (R2)."""
    await (await root_with(tmp_path, 2)).close()
    shutil.rmtree(tmp_path / "lineage")
    store = FolderStore(tmp_path)
    await store.open()
    assert store.incarnation == 2
    with pytest.raises(SnapshotRejected, match="lineage: its record is missing"):
        await newest(store)
    with pytest.raises(ValueError, match="before the first save"):
        await store.begin(await store.fence())
    wanted = SnapshotSelector(
        snapshot=folders(tmp_path, "snapshot")[-1]
    )  # Selecting a snapshot by id is the fix that the error recommends.
    chosen = await store.newest(TOPOLOGY, FORMATS, if_bad="raise", wanted=wanted)
    await store.begin_restore(chosen)
    await store.restored(chosen)
    await store.close()
    assert await newest_id(tmp_path) == wanted.snapshot


async def test_a_snapshot_of_another_root_is_refused(tmp_path: Path) -> None:
    for name in ("one", "two"):
        await (await root_with(tmp_path / name, 1)).close()
    snapshot = "snapshot_000001-000001"
    shutil.rmtree(tmp_path / "two" / snapshot)
    shutil.copytree(tmp_path / "one" / snapshot, tmp_path / "two" / snapshot)
    with pytest.raises(SnapshotRejected, match="written in root"):
        await newest_id(tmp_path / "two")


# -- damage (F3) ---------------------------------------------------------------------------------

FILES = ["manifest.json", "tq/rows.jsonl", "tq/loader.json", f"{PART}/continuations.jsonl"]


def _flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def _link(path: Path) -> None:
    path.rename(path.parents[len(path.parents) - 3] / "elsewhere")
    path.symlink_to(path.parents[len(path.parents) - 3] / "elsewhere")


def _directory(path: Path) -> None:
    path.unlink()
    path.mkdir()


DAMAGE: dict[str, Callable[[Path], object]] = {
    "flip": _flip,
    "truncate": lambda path: os.truncate(path, path.stat().st_size - 1),
    "append": lambda path: path.write_bytes(path.read_bytes() + b"\n"),
    "remove": lambda path: path.unlink(),
    "link": _link,
    "directory": _directory,
}


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("file", FILES[:2])
def test_damage_is_refused_by_name_and_the_older_one_is_taken(
    tmp_path: Path, file: str, damage: str, caplog: pytest.LogCaptureFixture
) -> None:
    root = tmp_path / "root"

    async def main() -> None:
        older, newer = await two_saved(root)
        DAMAGE[damage](newer / file)
        with pytest.raises(SnapshotRejected) as caught:
            verify_snapshot(newer)
        assert caught.value.what.endswith(file)
        with pytest.raises(SnapshotRejected, match=newer.name):
            await newest_id(root)
        assert newer.is_dir()
        store = FolderStore(root)
        await store.open()
        saved = await newest(store, if_bad="older")
        assert saved is not None
        assert saved.id == older.name
        assert folders(root, "quarantine") == [f"quarantine_{newer.name}"]
        assert f"quarantine_{newer.name}" in caplog.text
        await store.restored(saved)
        assert await save(store) == "snapshot_000003-000002"
        await store.close()

    with caplog.at_level(logging.WARNING, "quiesce.storage"):
        asyncio.run(main())


async def test_if_every_snapshot_is_damaged_none_is_quarantined(tmp_path: Path) -> None:
    for folder in await two_saved(tmp_path):
        _flip(folder / "tq/rows.jsonl")
    store = FolderStore(tmp_path)
    await store.open()
    with pytest.raises(SnapshotRejected, match="snapshot_000001-000002"):
        await newest(store, if_bad="older")
    await store.close()
    assert len(folders(tmp_path, "snapshot")) == 2


async def test_an_error_of_the_process_does_not_reject_a_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Running out of file descriptors is not the snapshot's fault, so it raises OSError."""
    await two_saved(tmp_path)
    store = FolderStore(tmp_path)
    await store.open()

    def no_more(*_: object, **__: object) -> int:
        raise OSError(24, "Too many open files", "x")

    with monkeypatch.context() as patch:
        patch.setattr(durable, "open_below", no_more)
        with pytest.raises(OSError, match="Too many open files"):
            await newest(store, if_bad="older")
    assert await newest(store) is not None
    await store.close()


async def test_a_folder_under_another_name_is_refused(tmp_path: Path) -> None:
    _, newer = await two_saved(tmp_path)
    newer.rename(tmp_path / "snapshot_000001-000007")
    with pytest.raises(SnapshotRejected, match="it belongs to 'snapshot_000001-000002'"):
        await newest_id(tmp_path)


async def test_with_a_key_only_signed_snapshots_are_restored(tmp_path: Path) -> None:
    store = await root_with(tmp_path, 1, key=b"secret")
    assert await newest(store) is not None
    await store.close()
    with pytest.raises(SnapshotRejected, match="signed, and no key is configured"):
        await newest_id(tmp_path)


# -- publishing and retention --------------------------------------------------------------------


async def test_an_old_controller_does_not_publish_after_a_new_one_started(tmp_path: Path) -> None:
    """Locks may not work across hosts, so the incarnation is read again before the rename."""
    store = await root_with(tmp_path, 1)
    draft = await sealed(store)
    (tmp_path / "lineage/incarnation_000002").touch()
    assert await store.publish(draft) == Publication(published=False)
    assert folders(tmp_path, "tmp") == []
    assert folders(tmp_path, "snapshot") == ["snapshot_000001-000001"]
    await store.close()


async def test_an_unregistered_file_fails_the_seal(tmp_path: Path) -> None:
    store = await root_with(tmp_path, 0)
    draft = await store.begin(await store.fence())
    async with draft.part("tq") as part:
        (part.path / "rows.pkl").write_bytes(b"x")
    with pytest.raises(OSError, match="not registered") as caught:
        await store.seal(draft, {})
    assert caught.value.filename == "tq/rows.pkl"
    await store.discard(draft)
    draft = await store.begin(await store.fence())
    async with draft.part("tq") as part:
        (part.path / "rows.pkl").write_bytes(b"x")
        part.adopt()
    await store.seal(
        draft, {"topology": {}, "config": {}, "anchor": None, "formats": {}, "facts": {}}
    )
    await store.close()


async def test_publishing_writes_and_fsyncs_in_a_crash_safe_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The order is files, manifest, directories, rename, parent (F1)."""
    seen: list[str] = []

    def fsync(fd: int) -> None:
        seen.append(Path(os.readlink(f"/proc/self/fd/{fd}")).relative_to(tmp_path).as_posix())

    store = await root_with(tmp_path, 1)
    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(durable, "crash_point", lambda name: seen.append(f"<{name}>"))
    draft = await sealed(store)
    await store.publish(draft)
    await store.close()
    tail = [step.replace(draft.name, "tmp") for step in seen[seen.index("<manifest_written>") :]]
    directories = ["tmp", "tmp/gym", "tmp/gym/agent", "tmp/gym/agent/agent0", "tmp/tq"]
    assert sorted(tail[1:6]) == directories
    assert [tail[0], *tail[6:]] == [
        "<manifest_written>",
        "<sealed>",
        "<renamed>",
        ".",
        "<parent_synced>",
    ]
    files = sorted(step for step in seen if step.endswith((".json", ".jsonl")))
    assert files == sorted(f"{draft.name}/{file}" for file in FILES)


async def test_retention_goes_through_the_trash_durably(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = await root_with(tmp_path, 3, keep_latest=1)
    steps: list[str] = []

    def removed(path: Path) -> None:
        steps.append(f"delete {path.name[:14]}")
        shutil.rmtree(path)

    def synced(path: Path) -> None:
        steps.append(f"fsync {path.relative_to(tmp_path)}")

    monkeypatch.setattr(tree, "remove_tree", removed)
    monkeypatch.setattr(durable, "fsync_root", synced)
    await store.prune()
    assert steps == ["fsync .", "delete trash_snapshot"] * 2
    assert folders(tmp_path, "snapshot") == ["snapshot_000001-000003"]
    await store.close()


async def test_a_cancelled_save_leaves_the_thread_to_finish(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Cancelling the caller does not change the outcome of the rename (S2)."""
    store = await root_with(tmp_path, 1)
    draft = await sealed(store)
    loop, reached, go = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event()
    rename = durable.rename_noreplace

    async def wait() -> None:
        reached.set()
        await go.wait()

    def slow(source: Path, target: Path) -> None:
        asyncio.run_coroutine_threadsafe(wait(), loop).result()
        rename(source, target)

    monkeypatch.setattr(durable, "rename_noreplace", slow)
    publishing = asyncio.ensure_future(store.publish(draft))
    await reached.wait()
    publishing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await publishing
    go.set()
    assert await store.publish(draft) == Publication(published=True, durable=True)
    assert draft.id in folders(tmp_path, "snapshot")
    await store.close()


# -- for the command line ------------------------------------------------------------------------


async def test_listing_and_verifying_need_no_lock_and_change_nothing(tmp_path: Path) -> None:
    store = await root_with(tmp_path, 2)
    before = times(tmp_path)
    first, second = list_snapshots(tmp_path)
    assert (first.id, first.parent, first.problem) == ("snapshot_000001-000001", None, None)
    assert (second.id, second.parent) == ("snapshot_000001-000002", first.id)
    assert second.files == 3
    manifest = verify_snapshot(tmp_path / second.id)
    assert manifest == read_manifest(tmp_path / second.id)
    assert manifest.counts == {"files": 3, "bytes": second.size_bytes}
    assert times(tmp_path) == before
    await store.close()


def test_a_listing_reports_a_missing_manifest(tmp_path: Path) -> None:
    (tmp_path / "snapshot_000001-000001").mkdir()
    (summary,) = list_snapshots(tmp_path)
    assert summary.problem is not None
    assert "manifest.json" in summary.problem
    with pytest.raises(SnapshotRejected, match=r"manifest\.json"):
        read_manifest(tmp_path / "snapshot_000001-000009")
