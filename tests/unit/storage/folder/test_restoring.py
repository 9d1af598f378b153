"""What a restore reads from a root, what it refuses, and what it leaves untouched."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from attrs import evolve

from quiesce.fsm.ports.outcome import DAMAGED, SnapshotRejected
from quiesce.fsm.ports.store import SnapshotSelector
from quiesce.storage.folder.reader import check_files, read_manifest, verify_snapshot
from quiesce.storage.folder.store import FolderStore
from tests.folders import FORMATS, TOPOLOGY, newest, newest_id, root_with, save, save_turns, times


async def one_snapshot(root: Path) -> Path:
    store = await root_with(root, 0)
    snapshot = await save(store)
    await store.close()
    return root / snapshot


@pytest.mark.parametrize("recorded", [False, True])
async def test_an_interrupted_restore_leaves_the_snapshot_for_the_next(tmp_path, recorded):
    """This holds both before and after the restore is recorded in the lineage (R5)."""
    snapshot = await one_snapshot(tmp_path)
    written = times(snapshot)
    store = FolderStore(tmp_path)
    await store.open()
    saved = await newest(store)
    await store.begin_restore(None)
    if recorded:
        await store.restored(saved)
    await store.close()
    assert await newest_id(tmp_path) == snapshot.name
    assert times(snapshot) == written


async def test_verification_does_not_follow_a_path_in_the_manifest(tmp_path):
    """The file outside has the right size and digest, so reading it would succeed (F3.3)."""
    snapshot = await one_snapshot(tmp_path)
    manifest = read_manifest(snapshot)
    shutil.copy(snapshot / manifest.files[0].path, tmp_path / "outside")
    outside = evolve(manifest.files[0], path="../outside")
    with pytest.raises(SnapshotRejected, match="outside: missing"):
        check_files(snapshot, evolve(manifest, files=(*manifest.files, outside)))


async def test_a_refusal_names_snapshot_file_reason_and_remedy(tmp_path):
    """The error alone is enough to locate the damage and act on it."""
    snapshot = await one_snapshot(tmp_path)
    (snapshot / "tq/rows.jsonl").unlink()
    with pytest.raises(SnapshotRejected) as caught:
        await newest_id(tmp_path)
    for words in (snapshot.name, "tq/rows.jsonl", "missing", DAMAGED):
        assert words in str(caught.value)


async def test_a_path_into_another_root_does_not_select_our_snapshot(tmp_path):
    """Different roots use the same ids (F5.1)."""
    theirs = await one_snapshot(tmp_path / "theirs")
    store = await root_with(tmp_path / "ours", 0)
    assert await save(store) == theirs.name
    with pytest.raises(SnapshotRejected, match="not a folder in the snapshot root"):
        await store.newest(
            TOPOLOGY, FORMATS, if_bad="raise", wanted=SnapshotSelector(snapshot=str(theirs))
        )
    await store.close()


async def test_a_save_does_not_hide_damage_to_a_shared_segment(tmp_path):
    """A later snapshot that shares the damaged segment fails verification (F8.4)."""
    store = await root_with(tmp_path, 0)
    turns = {f"p{number}": 0 for number in range(200)}
    first = await save_turns(store, turns)
    with next((tmp_path / first).glob("tq/*.log")).open("r+b") as segment:
        segment.write(b"?")
    second = await save_turns(store, turns)
    await store.close()
    with pytest.raises(SnapshotRejected, match="SHA-256"):
        verify_snapshot(tmp_path / second)
