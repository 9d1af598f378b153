"""Gives a renamed or copied snapshot folder its original name back (F6.9)."""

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
    """The result of `rename_back`.

    Attributes:
        snapshot: The snapshot's id, which is now its folder's name.
        aside: The (old name, new name) of the folder that was quarantined, or None.
    """

    snapshot: str
    aside: tuple[str, str] | None

    def __str__(self) -> str:
        if self.aside is None:
            return f"{self.snapshot}: intact, and renamed to its original name"
        before, now = self.aside
        return f"{self.snapshot}: intact, under its original name; {before} was moved to {now}"


def rename_back(root: Path | str, folder: Path | str, key: bytes | None = None) -> RenamedBack:
    """Verify the snapshot in `folder`, a name or path in `root`, and rename it to its id.

    If an intact snapshot already has that name, the copy is quarantined instead. If a damaged one
    has it, the damaged one is quarantined. That renames it to `quarantine_<name>`, which quiesce
    never deletes.

    Raises:
        BlockingIOError: A controller holds the root.
        SnapshotRejected: The folder is not an intact snapshot of this root.
        OSError: The folder is not in the root, or the disk failed.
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
    """Do the work of `rename_back` under the root's lock. `identity` is the root's uuid."""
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
        before = name if _is_intact(root / own, key) else own
        aside = before, f"quarantine_{before}"
        durable.rename_noreplace(root / before, root / aside[1])
    if aside is None or aside[0] == own:
        durable.rename_noreplace(root / name, root / own)
    durable.fsync_root(root)
    return RenamedBack(own, aside)


def _is_intact(snapshot: Path, key: bytes | None) -> bool:
    try:
        verify_snapshot(snapshot, key)
    except SnapshotRejected:
        return False
    return True
