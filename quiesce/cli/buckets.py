"""Opens a root by path or by URL. A bucket is read through a temporary copy (F9.6)."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

from quiesce.cli.command import Failed
from quiesce.cli.locations import RootLocation, chosen, place, surveyed
from quiesce.fsm.ports.extras import install_command
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.secrets import redacted_url
from quiesce.storage.disk import tree
from quiesce.storage.folder.reader import read_manifest
from quiesce.storage.folder.root import Root
from quiesce.storage.format import names

Files = Literal["none", "newest", "all"]


@contextlib.contextmanager
def opened_root(given: str, snapshot: str | None = None) -> Iterator[tuple[Root, str | None]]:
    """Yield the root, without locking it, and the snapshot id if either argument names one.

    Raises `Failed` or OSError.
    """
    if "://" not in given:
        where = place(given, snapshot)
        yield Root(where.root), where.snapshot
        return
    try:
        from quiesce.storage.bucket.requests import Bucket
        from quiesce.storage.bucket.root import BucketRoot
    except ModuleNotFoundError as error:
        why = f"needs {error.name}: {install_command('object-store')}"
        raise Failed(f"{redacted_url(given)} {why}") from error
    url, in_url = names.split_url(given)
    snapshot = in_url if snapshot is None else snapshot
    try:
        bucket = Bucket(url)
    except ValueError as error:
        raise Failed(str(error)) from None
    with tempfile.TemporaryDirectory(prefix="quiesce-") as folder:
        root = BucketRoot(Path(folder), "private", bucket)
        root.look()
        yield root, None if snapshot is None else chosen(root.path, snapshot, root.name)


@contextlib.contextmanager
def looked_into(
    given: str, key: bytes | None, files: Files, snapshot: str | None = None
) -> Iterator[RootLocation]:
    """Open a root as `opened_root` does, and download snapshots if it is a bucket.

    Args:
        files: Which snapshots to download. If one is named, "newest" and "all" download only that
            one.
    """
    with opened_root(given, snapshot) as (root, named):
        if "://" in given and files != "none":
            for wanted in [named] if named else _wanted(root, key, files):
                try:
                    root.check(read_manifest(root.path / wanted, key))
                except SnapshotRejected:
                    # The caller reports it, unless retention has deleted it in the meantime.
                    if not root.is_published(wanted):
                        tree.remove_tree(root.path / wanted)
        yield RootLocation(root.path, named, root.name)


def _wanted(root: Root, key: bytes | None, files: Files) -> list[str]:
    """Return the ids of the snapshots to download: all, or the one a restore would choose."""
    return root.snapshots() if files == "all" else [*surveyed(root.path, key).eligible[:1]]
