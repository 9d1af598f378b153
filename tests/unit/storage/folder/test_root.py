"""What a root has to be able to do."""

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
    """F1: and not by the first publish, with everyone paused."""

    def refuse(source: Path, target: Path) -> None:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP), str(source))

    store = FolderStore(tmp_path / "root")
    with monkeypatch.context() as patched:
        await store.open()  # the identity of a root is a rename of a file
        await store.close()
        patched.setattr(durable, "rename_noreplace", refuse)
        with pytest.raises(OSError, match="publishing is one rename: put the snapshot root on"):
            await store.open()
    assert folders(store.root, "tmp") == []
    await store.open()
    await store.close()


# -- ids that somebody else's folders have ---------------------------------------------------------


def test_incarnations_that_never_began_here_are_passed_over_and_named_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """F6.8: a root that was copied without its lineage, or into which another one was."""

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
def test_a_number_that_nothing_can_follow_is_named(tmp_path: Path, name: str) -> None:
    """Snapshots of the next one would have names that nobody knows for such."""
    name = name.format(10**12 - 1)
    (tmp_path / name).mkdir(parents=True)
    with pytest.raises(OSError, match=rf"out of the root: .*{name}"):
        asyncio.run(FolderStore(tmp_path).open())


async def test_an_id_taken_since_its_fence_stops_the_attempt_before_anybody_is_paused(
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


async def test_a_disk_that_does_not_answer_is_for_begin_to_report(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`fence` is asked for before anything that an attempt reports as its outcome."""

    def broken(path: Path) -> list[str]:
        raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))

    store = FolderStore(tmp_path)
    await store.open()
    with monkeypatch.context() as patched:
        patched.setattr(durable, "names_in", broken)
        assert (await store.fence()).sequence == 1
    await store.close()
