"""FolderStore's ordering: what must be durable, intact or finished first (F1, F4, F6)."""

from __future__ import annotations

import asyncio
import os
import threading
from pathlib import Path

import pytest

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.storage.disk import durable
from quiesce.storage.folder.store import FolderStore
from tests.folders import folders, root_with
from tests.gym_world import settle


async def test_the_lineage_records_of_a_start_are_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A record's data is in its file name, so its directory is fsynced next (F6.2, F6.3)."""
    synced: list[str] = []

    def fsync(fd: int) -> None:
        synced.append(Path(os.readlink(f"/proc/self/fd/{fd}")).relative_to(tmp_path).as_posix())

    monkeypatch.setattr(os, "fsync", fsync)
    store = await root_with(tmp_path, 0)
    await store.restored(None)
    await store.close()
    for name in ("incarnation_000001", "restored_000001-000001_nothing"):
        after = synced.index(f"lineage/{name}") + 1
        assert synced[after] == "lineage", name


async def test_nothing_is_pruned_if_the_newest_snapshot_is_damaged(tmp_path: Path) -> None:
    """Before its first save, a store prunes only if the newest snapshot is intact (F4.1)."""
    await (await root_with(tmp_path, 2)).close()
    older, newer = folders(tmp_path, "snapshot")
    os.truncate(tmp_path / newer / "tq/rows.jsonl", 1)
    store = FolderStore(tmp_path, keep_latest=1)
    await store.open()
    with pytest.raises(SnapshotRejected, match=newer):
        await store.prune()
    assert folders(tmp_path, "snapshot") == [older, newer]
    await store.close()


async def test_close_waits_for_a_running_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No other store may get the root while one of this store's threads works in it (F6.1)."""
    store = await root_with(tmp_path, 0)
    loop, reached, go = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

    def slow(*_: object) -> None:
        loop.call_soon_threadsafe(reached.set)
        go.wait()

    monkeypatch.setattr(durable, "make_directory", slow)
    beginning = asyncio.ensure_future(store.begin(await store.fence()))
    await reached.wait()
    beginning.cancel()
    closing = asyncio.ensure_future(store.close())
    try:
        await settle()
        assert not closing.done()
        with pytest.raises(BlockingIOError, match="in use by"):
            await FolderStore(tmp_path).open()
    finally:
        go.set()
    await closing
