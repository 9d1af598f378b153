"""The requirements that a root must meet."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
from pathlib import Path

import pytest

from quiesce.storage.disk import durable
from quiesce.storage.folder.store import FolderStore
from tests.folders import folders


async def test_a_root_where_folders_cannot_be_renamed_is_refused_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error comes from `open`, not from the first publish while everything is paused (F1)."""

    def refuse(source: Path, target: Path) -> None:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP), str(source))

    store = FolderStore(tmp_path / "root")
    with monkeypatch.context() as patched:
        await store.open()  # Open it once first, because writing its identity renames a file.
        await store.close()
        patched.setattr(durable, "rename_noreplace", refuse)
        with pytest.raises(OSError, match="publishing is one rename: put the job's folder on"):
            await store.open()
    assert folders(store.root, "tmp") == []
    await store.open()
    await store.close()


# -- ids that somebody else's folders have ---------------------------------------------------------


def test_incarnations_unknown_to_the_lineage_are_skipped_and_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """This happens if a root is copied without its lineage, or into another root."""

    async def main() -> None:
        (tmp_path / "snapshot_000004-000002").mkdir()
        (tmp_path / "snapshot_000003-000009").mkdir()
        for incarnation in (5, 6):
            store = FolderStore(tmp_path)
            await store.open()
            assert store.incarnation == incarnation
            await store.close()

    with caplog.at_level(logging.WARNING, "quiesce.storage"):
        asyncio.run(main())
    texts = [record.getMessage() for record in caplog.records]
    (said,) = [text for text in texts if "not signed" not in text]
    assert "snapshot_000004-000002" in said
    assert said.endswith("number, 5")


@pytest.mark.parametrize("name", ["snapshot_{}-000001", "lineage/incarnation_{}"])
def test_an_entry_with_the_largest_possible_incarnation_is_reported(
    tmp_path: Path, name: str
) -> None:
    """The next incarnation's snapshots would have names that are not recognized as snapshots."""
    name = name.format(10**12 - 1)
    (tmp_path / name).mkdir(parents=True)
    with pytest.raises(OSError, match=rf"out of the root: .*{name}"):
        asyncio.run(FolderStore(tmp_path).open())


async def test_begin_fails_if_the_snapshot_id_was_taken_after_its_fence(
    tmp_path: Path,
) -> None:
    store = FolderStore(tmp_path)
    await store.open()
    fence = await store.fence()
    (tmp_path / "snapshot_000001-000001").mkdir()
    with pytest.raises(FileExistsError, match="snapshot_000001-000001 has an id"):
        await store.begin(fence)
    draft = await store.begin(await store.fence())
    assert draft.id == "snapshot_000001-000002"
    await store.close()


async def test_fence_ignores_a_disk_error_and_leaves_it_for_begin_to_report(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`fence` is called before a save can report errors as its outcome."""

    def broken(path: Path) -> list[str]:
        raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))

    store = FolderStore(tmp_path)
    await store.open()
    with monkeypatch.context() as patched:
        patched.setattr(durable, "names_in", broken)
        assert (await store.fence()).sequence == 1
    await store.close()
