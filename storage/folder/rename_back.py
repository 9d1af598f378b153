"""A snapshot folder under a wrong name gets its own back (F6.9)."""

from __future__ import annotations

import errno
from pathlib import Path

from attrs import frozen

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.storage.disk import durable
from quiesce.storage.folder.reader import check_files, manifest_in, verify_snapshot
from quiesce.storage.folder.root import Root, read_identity
from quiesce.storage.format import names


@frozen
class RenamedBack:
    """snapshot: its id, and its folder's name now. aside: what was put aside for it, as
    (name before, name now); None: nothing was in its place."""

    snapshot: str
    aside: tuple[str, str] | None

    def __str__(self) -> str:
        if self.aside is None:
            return f"{self.snapshot}: intact, and renamed to its original name"
        before, now = self.aside
        return f"{self.snapshot}: intact, under its original name; {before} was moved to {now}"


def rename_back(root: Path | str, folder: Path | str, key: bytes | None = None) -> RenamedBack:
    """Give a folder in `root` the name of the snapshot that is in it, if that is whole.

    folder: its name, or its path in the root. If the root has that snapshot already, and whole,
    the copy is put aside; if what is there is damaged, that is. Aside is `quarantine_<name>`,
    which nothing here deletes. Raises BlockingIOError while a controller has the root,
    `SnapshotRejected` for a folder that is no whole snapshot of this root, OSError for the rest.
    """
    path = Path(root).absolute()
    try:
        name = names.name_in(path, folder)
    except ValueError as error:
        why = f"not in the root: copy it there first: cp -a {folder} {path}"
        raise OSError(errno.EINVAL, why, str(folder)) from error
    if not durable.exists(path / name):
        raise FileNotFoundError(errno.ENOENT, "no such folder in the root", str(path / name))
    identity = read_identity(path)
    with Root(path).locked_as_it_is():
        return _rename_back(path, name, identity, key)


def _rename_back(root: Path, name: str, identity: str, key: bytes | None) -> RenamedBack:
    manifest = manifest_in(root / name, key)
    if manifest.fence.root != identity:
        why = f"it was written in root {manifest.fence.root}, this is root {identity}"
        raise SnapshotRejected(name, names.MANIFEST, why)
    check_files(root / name, manifest)
    own = manifest.id
    if name == own:
        return RenamedBack(own, None)
    aside: tuple[str, str] | None = None
    if durable.exists(root / own):
        before = name if _whole(root / own, key) else own
        aside = before, f"quarantine_{before}"
        durable.rename_noreplace(root / before, root / aside[1])
    if aside is None or aside[0] == own:
        durable.rename_noreplace(root / name, root / own)
    durable.fsync_root(root)
    return RenamedBack(own, aside)


def _whole(snapshot: Path, key: bytes | None) -> bool:
    try:
        verify_snapshot(snapshot, key)
    except SnapshotRejected:
        return False
    return True
