"""NFS and FUSE keep a deleted file under a hidden name for as long as it is open."""

from __future__ import annotations

import gc
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from quiesce.storage.folder.reader import verify_snapshot
from tests.crashes.disk import run
from tests.folders import folders, root_with, save, save_turns

TURNS = {f"p{number}": 0 for number in range(500)}


@pytest.fixture
def root(tmp_path: Path) -> Iterator[Path]:
    """Yield a root on a real FUSE file system, which lacks O_TMPFILE and RENAME_NOREPLACE."""
    if os.geteuid() != 0:
        pytest.skip("needs root, to mount file systems")
    if not (shutil.which("bindfs") and os.path.exists("/dev/fuse")):
        pytest.skip("needs bindfs and /dev/fuse")
    below, mounted = tmp_path / "below", tmp_path / "mounted"
    below.mkdir()
    mounted.mkdir()
    run("bindfs", below, mounted)
    yield mounted / "root"
    run("umount", "--lazy", mounted)


async def test_shared_records_leave_no_hidden_file_in_a_snapshot(root: Path) -> None:
    store = await root_with(root, 0, keep_latest=1)
    for turn in range(4):
        snapshot = await save_turns(store, TURNS | {"p7": turn})
        await store.prune()
        verify_snapshot(root / snapshot)
        assert folders(root, "snapshot") == [snapshot]
    await store.close()
    gc.collect()
    verify_snapshot(root / snapshot)


async def test_an_open_file_keeps_only_itself_from_being_pruned(root: Path) -> None:
    store = await root_with(root, 2, keep_latest=1)
    old = root / folders(root, "snapshot")[0]
    with (old / "tq/rows.jsonl").open(), (old / "gym/agent/agent0/continuations.jsonl").open():
        await store.prune()
        (trash,) = folders(root, "trash")
        left = [name for _, _, files in os.walk(root / trash) for name in files]
        assert [name[:12] for name in left] == [".fuse_hidden"] * 2
    await save(store)
    await store.prune()
    assert folders(root, "trash") == []
    await store.close()
