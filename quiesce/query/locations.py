"""Turns arguments into a root or a snapshot, and explains what is wrong when they are neither."""

from __future__ import annotations

import contextlib
import errno
import os
import pwd
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

from attrs import frozen

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.storage.disk import tree
from quiesce.storage.disk.paths import is_url, resolve_user_path
from quiesce.storage.folder.location import root_near
from quiesce.storage.folder.maintenance import Catalog, read_catalog
from quiesce.storage.folder.reader import read_manifest
from quiesce.storage.folder.root import Root
from quiesce.storage.format import names
from quiesce.util.importing import install_command
from quiesce.util.secrets import redacted_url

ROOT_FILE = "root.json"

OK, REFUSED, USAGE, INTERRUPTED = 0, 1, 2, 130


class Failed(Exception):
    """An error for the user: a line that says what to do, and the command's exit code."""

    def __init__(self, message: str, code: int = REFUSED) -> None:
        super().__init__(message)
        self.code = code


@frozen
class RootLocation:
    """A job's folder of snapshots (its root), and optionally one snapshot, as the user named them.

    Attributes:
        snapshot: The snapshot's id, if one was named.
        name: The root's path or URL, for messages.
    """

    root: Path
    snapshot: str | None
    name: str

    def require_root(self) -> Path:
        """Return the root, or raise `Failed` if a single snapshot was named."""
        if self.snapshot is not None:
            raise Failed(f"{self.snapshot} is a single snapshot. Pass its root, {self.name}")
        return self.root


def path_of(argument: Path | str) -> Path:
    """Convert a path argument, and raise `Failed` if it is a URL or is invalid.

    Pass the text as typed, because `Path("")` is the current folder.
    """
    if is_url(str(argument)) and not os.path.exists(argument):
        raise Failed(
            f"{redacted_url(str(argument))}: this command takes no URL. The engine prunes a bucket "
            "by itself. For status and trace, pass the bucket's local staging folder."
        )
    try:
        return resolve_user_path(argument)
    except ValueError as error:
        raise Failed(str(error), USAGE) from None


def locate(argument: Path | str, snapshot: str | None = None) -> RootLocation:
    """Resolve the path of a root or a snapshot. `snapshot` is an id in the root `argument`.

    Raises:
        Failed: The path is neither. The message says what to pass instead.
        OSError: The path cannot be read.
    """
    if snapshot is not None:
        root = root_of(argument)
        return locate(root / resolve_snapshot(root, snapshot, str(root)))
    named = path_of(argument)
    if not os.path.lexists(named):
        named = named.parent / names.long_id(named.name)
    path = Path(os.path.realpath(named))
    # Only a root may be a symlink, not a snapshot (F5.2).
    if names.is_snapshot(named.name) and named.is_symlink():
        raise Failed(
            f"{argument} is a symlink, which a restore does not follow. It points to {path}"
        )
    try:
        is_folder = stat.S_ISDIR(os.stat(path).st_mode)
    except (FileNotFoundError, NotADirectoryError):
        raise Failed(f"{argument}: {_explain_missing(path)}") from None
    if is_folder and names.is_snapshot(path.name):
        return RootLocation(path.parent, path.name, str(path.parent))
    if is_folder and _is_root(path):
        return RootLocation(path, None, str(path))
    raise Failed(f"{argument}: {_explain_wrong_path(path, is_folder)}")


def root_of(argument: Path | str) -> Path:
    """Return the folder of snapshots that `argument` names.

    Raises `Failed` for any other path, even a single snapshot, and OSError if it is unreadable.
    """
    return locate(argument).require_root()


def resolve_snapshot(root: Path, snapshot: str, name: str) -> str:
    """Expand a snapshot id, such as `3-12`, to its full form. Raises `Failed` if it is not found.

    `name` is how error messages refer to the folder `root`.
    """
    try:
        found = names.resolve_id(snapshot, root)
    except ValueError as error:
        raise Failed(f"{error} (see quiesce list {name})") from None
    if not os.path.lexists(root / found):
        raise Failed(f"{found}: {_no_such_snapshot(root, name)}")
    return found


def load_catalog(root: Path, key: bytes | None) -> Catalog:
    """List the root's snapshots. Raises `Failed` if its restore history is damaged, or OSError."""
    try:
        return read_catalog(root, key)
    except ValueError as error:
        raise Failed(
            f"{root / 'lineage'} is damaged ({error}). Restore that folder from a copy."
        ) from error


def explain_os_error(error: OSError) -> str:
    """Return a message that says what happened, to which file, and what to do about it."""
    where = f"{error.filename}: " if error.filename else ""
    return f"{where}{error.strerror or error}{_advice(error)}"


def _advice(error: OSError) -> str:
    """Return advice to append to the message of an OS error, or "" if there is none."""
    if error.errno in (errno.EACCES, errno.EPERM):
        return ". " + _owner(Path(str(error.filename or "/")))
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return ". Free some space, then try again."
    if error.errno == errno.EROFS:
        return ". Run the command on a host that can write there."
    if error.errno in (errno.EIO, errno.ESTALE):
        return ". Check the disk or the mount (dmesg), then try again."
    return ""


def _owner(path: Path) -> str:
    """Describe the owner of an inaccessible path, or of its nearest parent that can be examined."""
    for parent in (path, *path.parents):
        with contextlib.suppress(OSError):
            status = os.stat(parent)
            mode = f"{stat.S_IMODE(status.st_mode):04o}"
            whose = f"{parent} belongs to {_user(status.st_uid)} (mode {mode})"
            return f"{whose} and you are {_user(os.geteuid())}. Run the command as its owner."
    return "Run the command as its owner."


def _user(uid: int) -> str:
    """Return the name of the user with this id, or "user <uid>" if it has none."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"


def _no_such_snapshot(root: Path, name: str) -> str:
    """Return the message for an unknown snapshot id, which names the root's newest one."""
    newest = max(filter(names.is_snapshot, os.listdir(root)), key=names.order_of, default=None)
    there = f"the newest there is {newest}" if newest else "the root has none"
    return f"no such snapshot; {there} (see quiesce list {name})"


def _explain_missing(path: Path) -> str:
    """Return the explanation for a path that does not exist."""
    there = next(parent for parent in path.parents if parent.is_dir())
    if names.is_snapshot(path.name) and there == path.parent:
        if _is_root(there):
            return _no_such_snapshot(there, str(there))
        return f"{there} is not a snapshot root: name the root first, then the id"
    return f"no such path, though {there} exists. Check the path, and that its volume is mounted."


def _explain_wrong_path(path: Path, is_folder: bool) -> str:
    """Return the explanation for a path that exists but is neither a root nor a snapshot."""
    if not is_folder and path.name == ROOT_FILE:
        return f"this is a file. Pass its root, {path.parent}"
    for parent in path.parents:
        if names.is_snapshot(parent.name):
            return f"this is inside a snapshot. Pass the snapshot, {parent}"
    if not is_folder:
        return "this is a file. Pass a snapshot root, or the folder of one snapshot."
    if names.is_draft(path.name):
        return "this draft was never published. The next start of a controller deletes it."
    if names.is_trash(path.name):
        return "this is marked for deletion. The next start of a controller deletes it."
    if path.name.startswith("quarantine_"):
        original = path.name.removeprefix("quarantine_")
        return f"a restore refused and quarantined it. To inspect it, rename it back to {original}"
    other = root_near(path)
    hint = f"; {other} is one" if other else "; name the folder that FolderStore was given"
    return f"no snapshot root: there is neither {ROOT_FILE} nor a snapshot in it{hint}"


def _is_root(path: Path) -> bool:
    """Return whether a folder contains `root.json` or a snapshot."""
    return any(name == ROOT_FILE or names.is_snapshot(name) for name in os.listdir(path))


# -- opening a root; a bucket is read through a temporary copy ------------------------------------


Files = Literal["none", "newest", "all"]


@contextlib.contextmanager
def opened_root(argument: str, snapshot: str | None = None) -> Iterator[tuple[Root, str | None]]:
    """Open the snapshot store at the path or URL `argument`, without locking it.

    Yields the store and the id of the snapshot that `argument` or `snapshot` names, or None for the
    id if neither does. Raises `Failed` or OSError.
    """
    if "://" not in argument:
        where = locate(argument, snapshot)
        yield Root(where.root), where.snapshot
        return
    try:
        from quiesce.storage.bucket.requests import Bucket
        from quiesce.storage.bucket.root import BucketRoot
    except ModuleNotFoundError as error:
        why = f"needs {error.name}: {install_command('object-store')}"
        raise Failed(f"{redacted_url(argument)} {why}") from error
    url, in_url = names.split_url(argument)
    snapshot = in_url if snapshot is None else snapshot
    try:
        bucket = Bucket(url)
    except ValueError as error:
        raise Failed(str(error)) from None
    with tempfile.TemporaryDirectory(prefix="quiesce-") as folder:
        root = BucketRoot(Path(folder), "private", bucket)
        root.refresh()
        yield root, None if snapshot is None else resolve_snapshot(root.path, snapshot, root.name)


@contextlib.contextmanager
def fetched_root(
    argument: str, key: bytes | None, files: Files, snapshot: str | None = None
) -> Iterator[RootLocation]:
    """Yield the local path of a snapshot root, downloading snapshots first if it is in a bucket.

    Args:
        argument: The path or URL of the root, or of one snapshot.
        files: Which snapshots to download: "none", "newest" or "all". If `argument` or `snapshot`
            names a snapshot, no other is downloaded.
    """
    with opened_root(argument, snapshot) as (root, named):
        if "://" in argument and files != "none":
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
    return root.snapshots() if files == "all" else [*load_catalog(root.path, key).eligible[:1]]
