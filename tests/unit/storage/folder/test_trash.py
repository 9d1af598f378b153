"""Trash that cannot be deleted yet. tests/crashes/test_open_files.py uses a real mount."""

from __future__ import annotations

import errno
from unittest import mock

from quiesce.storage.disk import durable, tree
from quiesce.storage.folder.store import FolderStore
from tests.folders import folders, newest, root_with, save, sealed


async def test_retention_retries_trash_that_was_still_open(tmp_path):
    store = await root_with(tmp_path, 2, keep_latest=1)
    with mock.patch.object(tree, "remove_tree", side_effect=OSError(errno.EBUSY, "still open")):
        await store.prune()
    assert len(folders(tmp_path, "trash")) == 1
    await store.prune()
    assert folders(tmp_path, "trash") == []
    await store.close()


async def test_folders_that_cannot_be_cleaned_up_do_not_prevent_a_start(tmp_path):
    def rename_only_empty_folders(source, target, rename=durable.rename_noreplace):
        if any(source.iterdir()):
            raise OSError(errno.EIO, "cannot rename")
        rename(source, target)

    store = await root_with(tmp_path, 2)
    draft = await sealed(store)
    await store.close()
    intact, damaged = folders(tmp_path, "snapshot")
    (tmp_path / damaged / "tq/rows.jsonl").unlink()
    store = FolderStore(tmp_path)
    with (
        mock.patch.object(durable, "rename_noreplace", rename_only_empty_folders),
        mock.patch.object(tree, "remove_tree", side_effect=OSError(errno.EIO, "cannot delete")),
    ):
        await store.open()
        await store.restored(await newest(store, if_bad="older"))
    assert (await newest(store)).id == intact
    assert folders(tmp_path, "tmp") == [draft.name]
    await save(store)
    await store.close()
    await store.open()
    assert folders(tmp_path, "tmp") == folders(tmp_path, "trash") == []
    await store.close()
