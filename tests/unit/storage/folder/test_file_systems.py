"""If a file system lacks a feature, the store works without it or advises how to mount it."""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

from quiesce.storage.disk import durable
from quiesce.storage.folder.reader import verify_snapshot
from quiesce.storage.folder.store import FolderStore
from tests.folders import folders, root_with, save_turns

UNSUPPORTED = [errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, 524]


def failing(code: int) -> Callable[..., None]:
    def call(*arguments: object, **options: object) -> None:
        raise OSError(code, os.strerror(code))

    return call


async def saves_and_prunes(root: Path) -> None:
    store = await root_with(root, 1, keep_latest=1, access="group")
    snapshot = await save_turns(store, {f"p{number}": 0 for number in range(200)})
    await store.prune()
    await store.close()
    assert folders(root, "snapshot") == [snapshot]
    verify_snapshot(root / snapshot)


@pytest.mark.parametrize("code", [errno.ENOLCK, *UNSUPPORTED])
async def test_without_locks_the_error_names_the_mount_options(tmp_path, monkeypatch, code):
    monkeypatch.setattr(fcntl, "flock", failing(code))
    with pytest.raises(OSError, match=r"no locks.*Lustre with -o flock.*NFS.*local_lock") as caught:
        await FolderStore(tmp_path).open()
    assert (caught.value.errno, caught.value.filename) == (code, str(tmp_path))
    assert "must be writable" not in str(caught.value)


async def test_a_denied_lock_keeps_its_cause_and_explains_its_meaning_on_smb(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", failing(errno.EACCES))
    with pytest.raises(PermissionError, match=r"Permission denied.*SMB.*in use by another"):
        await FolderStore(tmp_path).open()


async def test_a_libc_without_renameat2_saves_and_warns_once(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(durable, "_libc", object())
    await saves_and_prunes(tmp_path)
    assert caplog.text.count("support RENAME_NOREPLACE") == 1


@pytest.mark.parametrize("code", [errno.EPERM, *UNSUPPORTED])
async def test_links_modes_times_and_renameat2_are_optional(tmp_path, monkeypatch, code):
    for call in ("link", "fchmod", "utime"):
        monkeypatch.setattr(os, call, failing(code))
    monkeypatch.setattr(durable, "renameat2", lambda source, target: code)
    await saves_and_prunes(tmp_path)
    durable.set_modified(tmp_path / "root.json", 0)


@pytest.mark.parametrize("code", UNSUPPORTED)
async def test_without_directory_fsync_it_saves_and_warns_once(tmp_path, monkeypatch, caplog, code):
    def fsync(fd: int) -> None:
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            failing(code)()

    durable._warn_once.cache_clear()
    monkeypatch.setattr(os, "fsync", fsync)
    await saves_and_prunes(tmp_path / "root")
    assert caplog.text.count("cannot fsync directories") == 1


async def test_fsync_of_files_is_not_optional(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", failing(errno.EINVAL))
    with pytest.raises(OSError, match="fsync file"):
        await FolderStore(tmp_path).open()
