"""Trash that cannot be deleted yet (F8.6). tests/crashes/test_open_files.py uses a real mount."""

from __future__ import annotations

import errno
from unittest import mock

from quiesce.storage.disk import tree
from tests.folders import folders, root_with


async def test_retention_retries_trash_that_was_still_open(tmp_path):
    store = await root_with(tmp_path, 2, keep_latest=1)
    with mock.patch.object(tree, "remove_tree", side_effect=OSError(errno.EBUSY, "still open")):
        await store.prune()
    assert len(folders(tmp_path, "trash")) == 1
    await store.prune()
    assert folders(tmp_path, "trash") == []
    await store.close()
