"""A root and its parents may be symlinks, but links inside the root are never followed (F5.2)."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from quiesce.storage.disk import durable
from quiesce.storage.folder.reader import list_snapshots, manifest_in, verify_snapshot
from quiesce.storage.folder.store import FolderStore
from tests.folders import folders, gone_on, newest, newest_id, root_with, save


@pytest.mark.parametrize("place", ["link", "link/below", "way/link"])
async def test_a_symlinked_root_works_like_any_other(tmp_path: Path, place: str) -> None:
    """A checkpoint directory may be a symlink to a volume, or lie below such a link."""
    (tmp_path / "volume").mkdir()
    (tmp_path / "way").symlink_to(tmp_path)
    (tmp_path / "link").symlink_to("volume")
    root = tmp_path / place
    store = await root_with(root, 2, keep_latest=1)
    assert store.root == root
    await store.prune()  # This renames a snapshot to trash and fsyncs the root.
    await store.close()
    store = await gone_on(root)
    last = await save(store)
    await store.close()
    (root / last / "tq/rows.jsonl").write_text("torn")
    store = FolderStore(root)
    await store.open()
    older = await newest(store, if_bad="older")  # This quarantines the damaged snapshot.
    await store.close()
    assert older is not None
    assert folders(root, "quarantine") == [f"quarantine_{last}"]
    assert await newest_id(root) == older.id
    verify_snapshot(root / older.id)
    assert [summary.problem for summary in list_snapshots(root)] == [None]


def test_a_dangling_link_is_not_replaced_by_a_folder(tmp_path: Path) -> None:
    (tmp_path / "root").symlink_to("/nowhere/volume")
    with pytest.raises(OSError, match="a link to /nowhere/volume, which is not there"):
        asyncio.run(FolderStore(tmp_path / "root").open())
    assert (tmp_path / "root").is_symlink()


@pytest.mark.parametrize("name", ["lineage", "lock", "root.json"])
def test_a_link_inside_the_root_is_refused(tmp_path: Path, name: str) -> None:
    async def main() -> None:
        await (await root_with(tmp_path / "root", 1)).close()

    asyncio.run(main())
    place = tmp_path / "root" / name
    place.rename(tmp_path / name)
    place.symlink_to(tmp_path / name)
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(OSError, match=r"open directory|lock|read"):
        asyncio.run(FolderStore(tmp_path / "root").open())
    assert sorted(tmp_path.rglob("*")) == before


def test_a_link_that_replaces_a_folder_during_a_read_is_not_followed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The read uses the folder that was opened, even if its name now points elsewhere (F5.2)."""

    async def main() -> None:
        await (await root_with(tmp_path / "root", 1)).close()

    asyncio.run(main())
    (snapshot,) = (tmp_path / "root").glob("snapshot_*")
    (tmp_path / "other").mkdir()
    (tmp_path / "other/manifest.json").write_text("{}")
    open_below = durable.open_below

    def swapped(root: Path, parts: tuple[str, ...]) -> int:
        fd = open_below(root, parts)
        snapshot.rename(tmp_path / "away")
        snapshot.symlink_to(tmp_path / "other")
        return fd

    monkeypatch.setattr(durable, "open_below", swapped)
    assert manifest_in(snapshot).id == snapshot.name
