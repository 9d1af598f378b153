"""Detects a root path that is probably not what the user meant."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from itertools import islice
from pathlib import Path

from quiesce.storage.disk import durable
from quiesce.storage.disk.paths import is_root, resolve_user_path
from quiesce.storage.format import names
from quiesce.storage.format.manifest import FIRST_BYTES
from quiesce.util.logs import logger

log = logger("quiesce.storage")

Listing = tuple[list[str], list[str]]  # (folder names, file names)
_MAX_LEVELS, _MAX_FOLDERS, _MAX_ENTRIES = 3, 200, 1000


def root_path(user_path: Path | str) -> Path:
    """Return the absolute path of a store's folder, or raise ValueError if it is unsuitable.

    An unsuitable root that already holds snapshots is accepted with a warning.
    """
    path = Path(user_path).absolute()
    try:
        path = resolve_user_path(user_path)
        _check_outside_snapshots(Path(os.path.realpath(path)))
    except ValueError as error:
        if not (is_root(path) and any(map(names.is_snapshot, durable.names_in(path)))):
            raise ValueError(f"cannot keep snapshots there: {error}") from None
        log.warning("using %s only because it already holds snapshots: %s", path, error)
    return path


def _check_outside_snapshots(path: Path) -> None:
    """Raise ValueError if the path is in a snapshot, or is part of a root's metadata."""
    for folder in (path, *path.parents):
        in_root = is_root(folder.parent)
        if (in_root and names.is_folder(folder.name)) or _has_manifest(folder):
            what = "a snapshot" if folder == path else "inside a snapshot"
            advice = (
                f"use FolderStore({str(folder.parent)!r})"
                if in_root or names.is_snapshot(folder.name)
                else "copy it back into its root, and run quiesce adopt"
            )
            if names.is_snapshot(folder.name):
                advice += f", and restore(snapshot={folder.name!r}) for this snapshot"
            raise ValueError(f"{path} is {what}, not a root: {advice}")
    if path.name in ("lineage", "root.json") and is_root(path.parent):
        raise ValueError(f"{path} is part of a root: use FolderStore({str(path.parent)!r})")


def _has_manifest(folder: Path) -> bool:
    """Return whether the folder has a quiesce manifest, and not just a file of that name."""
    file = folder / names.MANIFEST
    with contextlib.suppress(OSError):
        return file.is_file() and next(durable.read_chunks(str(file)), b"").startswith(FIRST_BYTES)
    return False


def root_near(path: Path) -> Path | None:
    """Return another root below or above this folder, or None."""
    below = root_below(lambda folder: _listing(path / folder), _MAX_FOLDERS)
    return path / below if below else next(filter(is_root, path.parents), None)


def root_below(listing: Callable[[str], Listing], max_folders: int) -> str | None:
    """Return the relative path of the nearest snapshot root below a folder, or None.

    `listing` returns the subfolders and files at a relative path. At most `max_folders` are listed,
    because the folder may be an entire volume.
    """
    queue = [""]
    for folder in islice(queue, max_folders):
        folders, files = listing(folder)
        if folder and "root.json" in files:
            return folder.rstrip("/")
        if folder.count("/") < _MAX_LEVELS:
            likely_first = sorted(folders, key=lambda name: ("snap" not in name, name))
            queue.extend(f"{folder}{name}/" for name in likely_first)
    return None


def _listing(path: Path) -> Listing:
    """Return a folder's subfolder and file names, up to `_MAX_ENTRIES`, ignoring errors."""
    folders, files = list[str](), list[str]()
    with contextlib.suppress(OSError), os.scandir(path) as entries:
        for entry in islice(entries, _MAX_ENTRIES):
            (folders if entry.is_dir() else files).append(entry.name)
    return folders, files
