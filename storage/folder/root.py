"""A snapshot root on disk, with its lock, identity, lineage and trash (F4, F6).

    root.json                                      the root's uuid, written once
    lock                                           held by the one writer, and names it
    lineage/incarnation_000003                     one per incarnation, created exclusively
    lineage/restored_000003-000001_000002-000004   what it continues from, or "nothing"

Lineage is stored in file names, because a name cannot be partly written. A record's content only
marks that the user explicitly chose the snapshot.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import re
import socket
import time
import uuid
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from attrs import frozen

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import Fence, SavedSnapshot
from quiesce.storage.base.root import BaseRoot
from quiesce.storage.disk import durable, tree
from quiesce.storage.folder.access import (
    Access,
    access_warnings,
    describe_owner,
    exposure_warning,
    how_to_sign,
    modes_for,
    sign_command,
)
from quiesce.storage.folder.location import root_near
from quiesce.storage.folder.reader import (
    check_restorable,
    manifest_bytes,
    move_strays_out_of_parts,
    open_snapshot,
    read_manifest,
)
from quiesce.storage.format import names
from quiesce.storage.format.lineage import LineageRecord
from quiesce.storage.format.manifest import SIGN_COMMAND, Manifest, claims_to_be
from quiesce.util.jsontext import strict_loads
from quiesce.util.logs import logger
from quiesce.util.strict import read

log = logger("quiesce.storage")

_LOCK_LIMIT_BYTES = 4096
# The lock file's content is untrusted, so messages quote it only if it matches this.
_TEXT = re.compile(r"pid ([0-9]{1,10}) on ([\w.-]{1,255}) since [0-9 :+-]{1,40}")

_INCARNATION = re.compile("incarnation_([0-9]{6,12})")
_RESTORED = re.compile("restored_([0-9]{6,12})-([0-9]{6,12})_([0-9]{6,12}-[0-9]{6,12}|nothing)")
# Restricted, because it appears in messages and is sent to servers.
_UUID = re.compile("[0-9A-Za-z_.-]{1,128}")
_LIMIT_BYTES = 4096
_NOT_WRITABLE = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOENT, errno.ENOTDIR)
_STILL_OPEN = (errno.EBUSY, errno.ENOTEMPTY)
_ON_PURPOSE = b"chosen\n"  # marks an explicit choice; the line depends only on the file's name


# -- the writer's lock (F6.1) ----------------------------------------------------------------------
# The lock belongs to an open file, which a forked child inherits. A data-loader worker could thus
# keep the root locked after its trainer has died, so children close their copy.


class RootLock:
    """A root's lock file. `taken` says whether this process holds it."""

    def __init__(self, path: Path) -> None:
        self._path, self._fd = path, -1

    @property
    def taken(self) -> bool:
        """Whether this process holds the lock."""
        return self._fd >= 0

    def take(self, mode: int) -> None:
        """Take the lock, and give its file this mode.

        Raises BlockingIOError naming the holder, or OSError if the disk fails.
        """
        try:
            fd = durable.lock_file(self._path, mode)
        except BlockingIOError as error:
            text = durable.read_file(self._path, _LOCK_LIMIT_BYTES).decode(errors="replace").strip()
            description = describe_holder(
                text, holders(self._path), socket.gethostname(), self._path
            )
            raise BlockingIOError(errno.EAGAIN, f"in use by {description}") from error
        self._fd = fd
        _inheritable.add(self)
        since = time.strftime("%Y-%m-%d %H:%M:%S %z")
        holder = f"pid {os.getpid()} on {socket.gethostname()} since {since}\n"
        try:
            durable.replace_content(fd, holder.encode(), self._path)
        except OSError as error:  # The lock is still held, even if the disk is full.
            log.warning(
                "Could not write this process's id to the lock file: %s. The lock is "
                "still held, so the job is not affected",
                error,
            )

    def release(self) -> None:
        """Release the lock. Safe to repeat."""
        if self._fd >= 0:
            durable.close(self._fd)
            self._fd = -1
            _inheritable.discard(self)


_inheritable: weakref.WeakSet[RootLock] = weakref.WeakSet()


def _close_after_fork() -> None:
    """Close a forked child's copies of the locks, which leaves the parent's locks held."""
    for lock in list(_inheritable):
        lock.release()


os.register_at_fork(after_in_child=_close_after_fork)


def holders(path: Path) -> Mapping[int, str]:
    """Return {pid: command} for the lock's holders that are visible in /proc."""
    found, real = {}, os.path.realpath(path)
    for pid in _numeric_entries("/proc"):
        for fd in _numeric_entries(f"/proc/{pid}/fd"):
            try:
                # Compare paths, because a stat could block on a hung file system.
                if os.readlink(f"/proc/{pid}/fd/{fd}") != real:
                    continue
                if "FLOCK" in Path(f"/proc/{pid}/fdinfo/{fd}").read_text():
                    words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
                    found[pid] = b" ".join(words).decode(errors="replace").strip()[:80]
            except OSError:  # The process has exited, or belongs to another user.
                continue
    return found


def _numeric_entries(folder: str) -> Iterator[int]:
    """Yield the folder's numeric entry names as ints, or nothing if it cannot be listed."""
    try:
        names = os.listdir(folder)
    except OSError:
        return
    yield from (int(name) for name in names if name.isdigit())


def describe_holder(text: str, found: Mapping[int, str], here: str, path: Path) -> str:
    """Describe who holds a lock, since when, and how to inspect that process.

    `text` is the lock file's content, `found` comes from `holders`, and `here` is this host's name.
    """
    match = _TEXT.fullmatch(text)
    writer = text if match else "another process"
    if match and match[2] != here:
        return f"{writer}; on that host, run: ps -fp {match[1]}"
    if match and int(match[1]) in found:
        return f"{writer} ({found[int(match[1])]}); inspect it: ps -fp {match[1]}"
    if found:
        who = ", ".join(f"pid {pid} ({command})" for pid, command in found.items())
        listed = ",".join(map(str, found))
        return (
            f"{who}, a child that has the lock of {writer}; inspect it: ps -fp {listed}, and end it"
        )
    return (
        f"{writer}, which is not seen here: it is another user's, or in another container that has "
        f"this root; there, run as root: fuser -v {path}"
    )


# -- the root --------------------------------------------------------------------------------------


@frozen
class _Identity:
    schema_version: int
    root: str


class Root(BaseRoot):
    """A snapshot root in a folder. Its methods do blocking I/O.

    `access` determines who may use the files that are created in it (F7).
    """

    def __init__(self, path: Path, access: Access = "private", key: bytes | None = None) -> None:
        super().__init__(path, key)
        self.access, self.modes = access, modes_for(access)
        self._lineage = path / "lineage"
        self._lock = RootLock(path / "lock")
        self._read: dict[str, LineageRecord] = {}
        self._undeleted: set[Path] = set()

    @property
    def name(self) -> str:
        """The path or URL by which the user refers to this root."""
        return str(self.path)

    @contextlib.contextmanager
    def maintenance_lock(self) -> Iterator[None]:
        """Lock an existing root for maintenance, such as pruning or signing snapshots.

        No trainer start is recorded, because that would invalidate a restore that one process has
        begun and another is about to finish (F6.6).
        """
        mode = durable.stat_path(self.path / "root.json").st_mode & 0o660
        self._locked(lambda: self._lock.take(mode))
        try:
            yield
        finally:
            self.release()

    def _acquire_lock(self) -> None:
        """Create the root if needed and lock it, or raise OSError with advice."""
        self._locked(self._make_and_lock)

    def _locked(self, take: Callable[[], None]) -> None:
        """Call `take` to lock the root, and add the path and advice to any OSError."""
        try:
            take()
        except OSError as error:
            raise OSError(
                error.errno,
                f"cannot use the folder ({error.strerror}){self._hint(error)}",
                str(self.path),
            ) from error

    def _make_and_lock(self) -> None:
        """Create the root if it is missing, and take the lock.

        Its parents are not created, so that an unmounted volume is not replaced by a plain folder.
        """
        if not durable.exists(self.path):
            durable.make_directory(self.path, self.modes.directory)
            durable.fsync_root(self.path.parent)
        self._lock.take(self.modes.file)

    def _hint(self, error: OSError) -> str:
        """Return advice to append to an error from locking the root, or ""."""
        if isinstance(error, BlockingIOError):
            return "; only one job at a time can use it"
        if self.path.is_symlink() and not self.path.exists():
            return f"; it is a link to {os.readlink(self.path)}, which is not there: is it mounted?"
        if error.errno not in _NOT_WRITABLE:
            return ""
        return "; it must be writable, and its parent must exist" + self._owner(error)

    def _owner(self, error: OSError) -> str:
        """Return a hint if permission was denied because another user owns the root or lock."""
        if not isinstance(error, PermissionError):
            return ""
        for path in (self.path / "lock", self.path):
            with contextlib.suppress(OSError):
                if description := describe_owner(durable.stat_path(path), os.geteuid()):
                    return (
                        f". {path} is {description}. Its owner can give a group access with "
                        "access='group_write'"
                    )
        return ""

    def _prepare(self) -> None:
        """Create the root's metadata, read its uuid, and warn about likely mistakes."""
        self._ensure_lineage_folder()
        self._warn_of_access()
        self._identify()
        if not self.snapshots() and (other := self._root_near()):
            log.warning(
                "%s has no snapshots, so this job starts from nothing. Did you mean the folder %s?",
                *(self.name, other),
            )

    def _root_near(self) -> Path | str | None:
        """Return a root above or below this folder, which the user may have meant, or None."""
        return root_near(self.path)

    def _ensure_lineage_folder(self) -> None:
        """Create the folder that records trainer starts and restores, if it is missing.

        If the `access` setting has changed, update the modes of that folder and `root.json` (F7).
        """
        mode = self.modes.directory
        if not durable.exists(self._lineage):
            durable.make_directory(self._lineage, mode)
        # Refuse a symlink (F5.2).
        durable.close(durable.open_below(self.path, (self._lineage.name,)))
        has = durable.stat_path(self._lineage)
        if has.st_uid == os.geteuid() and (has.st_mode ^ mode) & 0o772:
            tree.set_modes(self._lineage, mode)
            if durable.exists(self.path / "root.json"):
                durable.set_mode(self.path / "root.json", self.modes.file)

    def _warn_of_access(self) -> None:
        """Log warnings if the root's permissions are unsafe or do not match `access`."""
        signed = self.key is not None
        others = exposure_warning(self.path, self.access, signed=signed, name=self.name)
        if not (others or signed) and (writers := self._other_writers()):
            others = (
                f"snapshots are not signed, so {writers} can run code where one is restored: "
                f"{how_to_sign(self.name)}"
            )
        warnings = access_warnings(durable.stat_path(self.path), self.access, os.geteuid())
        warnings.append(others)
        for why in filter(None, warnings):
            log.warning("%s: %s", self.path, why)

    def _other_writers(self) -> str | None:
        """Describe who besides the owner can write snapshots, for a warning, or return None."""
        return "anyone in the root's group" if self.access == "group_write" else None

    def _begin_incarnation(self) -> None:
        """Record a new trainer start, delete unpublished folders, and test that renames work."""
        self.increment_incarnation()
        self._sweep()
        self._try_rename()
        durable.fsync_root(self.path)

    def release(self) -> None:
        """Release the writer's lock. Safe to repeat."""
        self._lock.release()

    @property
    def taken(self) -> bool:
        """Whether this process holds the writer's lock."""
        return self._lock.taken

    def snapshots(self) -> list[str]:
        """Return the ids of all published snapshots."""
        return [name for name in durable.names_in(self.path) if names.is_snapshot(name)]

    def records(self) -> list[LineageRecord]:
        """Return the lineage records, which say what each trainer start continued from."""
        return read_records(self.path, self._read)

    def record(self, sequence: int, restored: str | None, *, on_purpose: bool = False) -> None:
        """Durably record that the saves from number `sequence` on descend from snapshot `restored`.

        None means a start from nothing. `on_purpose` means that the user chose that snapshot.
        """
        what = restored.removeprefix("snapshot_") if restored else "nothing"
        name = f"restored_{self.incarnation:06}-{sequence:06}_{what}"
        self._add_lineage_file(name, _ON_PURPOSE if on_purpose else b"")
        if on_purpose:
            durable.crash_point("going_back")

    def _add_lineage_file(self, name: str, data: bytes = b"") -> None:
        """Durably add a file to the records of starts and restores. Raises FileExistsError."""
        durable.write_file(self._lineage / name, data)
        durable.fsync_directory(self._lineage)

    def newest_incarnation(self) -> int:
        """Return the number of the latest trainer start or restore on this root, or 0."""
        found = map(_INCARNATION.fullmatch, durable.names_in(self._lineage))
        return max((int(match[1]) for match in found if match), default=0)

    def manifest(self, snapshot: str) -> Manifest:
        """Read a snapshot's manifest, or raise `SnapshotRejected`."""
        try:
            return read_manifest(self.path / snapshot, self.key)
        except SnapshotRejected as error:
            way_out = error.way_out.replace(SIGN_COMMAND, sign_command(self.name))
            raise SnapshotRejected(snapshot, error.what, error.why, way_out) from error.__cause__

    def replace_manifest(self, snapshot: str, data: bytes) -> None:
        """Overwrite a published snapshot's manifest atomically, as when it is signed."""
        tree.replace_file(self.path / snapshot, names.MANIFEST, data)

    def is_published(self, snapshot: str) -> bool:
        return durable.exists(self.path / snapshot)

    def _is_from_this_root(self, snapshot: str) -> bool:
        """Return whether the snapshot claims to be from this root, ignoring its signature."""
        with contextlib.suppress(OSError):
            return claims_to_be(manifest_bytes(self.path / snapshot), snapshot, self.uuid)
        return False

    def check(self, manifest: Manifest) -> None:
        """Verify the snapshot's files for a restore, or raise `SnapshotRejected`."""
        check_restorable(self.path / manifest.id, manifest)

    def saved(self, manifest: Manifest) -> SavedSnapshot:
        """Move stray files out of a verified snapshot's parts, and return a reader for it."""
        move_strays_out_of_parts(self.path / manifest.id, manifest)
        return open_snapshot(manifest, self.path)

    def quarantine(self, rejected: Sequence[SnapshotRejected]) -> None:
        """Rename unusable snapshots to `quarantine_<id>`. Restores and pruning skip them (F4.3)."""
        for error in rejected:
            log.warning("%s. The snapshot is renamed to quarantine_%s", error, error.snapshot)
            aside = self.path / f"quarantine_{error.snapshot}"
            # The record of this restore takes it off the current line in any case.
            with _optional(f"set {error.snapshot} aside"):
                durable.rename_noreplace(self.path / error.snapshot, aside)
        if rejected:
            durable.fsync_root(self.path)

    def delete_folder(self, name: str, *, durably: bool = False) -> bool:
        """Rename a folder to trash and delete it, or return False if it is already gone.

        With `durably`, the rename is fsynced first. Anything that cannot be deleted now is left for
        `empty_trash` or the next start.
        """
        trash = self._to_trash(name)
        if trash is None:
            return False
        if durably:
            durable.fsync_root(self.path)
            durable.crash_point("pruned_to_trash")
        self.delete_trash(trash)
        return True

    def _to_trash(self, name: str) -> Path | None:
        """Rename a folder to a trash name and return that path, or None if it is gone."""
        trash = self.path / names.trash_name(name)
        try:
            durable.rename_noreplace(self.path / name, trash)
        except FileNotFoundError:
            return None
        durable.crash_point("claimed")
        return trash

    def delete_trash(self, trash: Path) -> None:
        """Delete a trash folder, or log the error and leave it for `empty_trash`."""
        try:
            tree.remove_tree(trash)
        except OSError as error:
            self._undeleted.add(trash)
            emit = log.debug if error.errno in _STILL_OPEN else log.warning
            emit("%s will be deleted later: %s", trash, error)

    def empty_trash(self) -> None:
        """Try again to delete the folders whose deletion failed earlier.

        On NFS, for example, a folder cannot be deleted while one of its files is open.
        """
        for trash in sorted(self._undeleted):
            with contextlib.suppress(OSError):
                tree.remove_tree(trash)
                self._undeleted.remove(trash)

    def _identify(self) -> None:
        """Create `root.json` if it is missing, and read the root's uuid from it."""
        path, new = self.path / "root.json", self.path / "root.json.new"
        if not durable.exists(path):
            if durable.exists(new):
                durable.remove_file(new)
            durable.write_file(new, self._new_identity(), self.modes.file)
            durable.rename_noreplace(new, path)
        self.uuid = read_identity(self.path)

    def _new_identity(self) -> bytes:
        """Return the content of a new `root.json`, with a random uuid."""
        return json.dumps({"schema_version": 1, "root": uuid.uuid4().hex}).encode()

    def increment_incarnation(self) -> None:
        """Take and durably record a trainer start number above all that the root has seen."""
        known = max(self.snapshots(), key=names.order_of, default=None)
        begun, found = self.newest_incarnation(), names.order_of(known)[0] if known else 0
        if max(begun, found) >= names.LARGEST:
            whose = str(known) if found >= begun else f"{self._lineage.name}/incarnation_{begun}"
            why = "its incarnation number is the largest possible. Move it out of the root"
            raise OSError(errno.EOVERFLOW, why, str(self.path / whose))
        if found > begun:
            log.warning(
                "%s: %s was written by a job whose start is not recorded in this folder. Either "
                "it was copied here, or the folder %s was lost. This job continues with the "
                "next free incarnation number, %d",
                *(self.path, known, self._lineage.name, found + 1),
            )
        self.incarnation = 1 + max(begun, found)
        self._add_lineage_file(incarnation_name(self.incarnation))

    def _try_rename(self) -> None:
        """Raise OSError if folders cannot be renamed here, since every save ends with that (F1)."""
        name = names.draft_name(Fence(self.uuid, self.incarnation, 0))
        tried, trash = self.path / name, self.path / names.trash_name(name)
        durable.make_directory(tried)
        try:
            durable.rename_noreplace(tried, trash)
        except OSError as error:
            self.delete_trash(tried)
            raise OSError(
                error.errno,
                f"folders cannot be renamed here ({error.strerror}), and publishing is one rename: "
                f"put the job's folder on a local or POSIX file system",
                str(self.path),
            ) from error
        self.delete_trash(trash)

    def _sweep(self) -> None:
        """Delete the unpublished snapshots and the half-deleted folders of earlier processes.

        Unpublished snapshots are renamed first, so that they cannot be published. Folders with
        unknown names are left alone. The root is fsynced before anything is deleted, because
        another process may have died between its rename and its fsync. Otherwise a crash could
        leave half a snapshot under its original name (F4).
        """
        for name in filter(names.is_draft, durable.names_in(self.path)):
            log.info("deleting %s, which was never published", name)
            with _optional(f"delete {name}"):
                self._to_trash(name)
        if trash := list(filter(names.is_trash, durable.names_in(self.path))):
            durable.fsync_root(self.path)
            for name in trash:
                self.delete_trash(self.path / name)


@contextlib.contextmanager
def _optional(what: str) -> Iterator[None]:
    """Log an OSError of the block, because a failed clean-up must not prevent a start (F4.2)."""
    try:
        yield
    except OSError as error:
        log.warning("Could not %s (%s). It only takes up space, and you can delete it", what, error)


def incarnation_name(incarnation: int) -> str:
    """Return the name of the file that records the trainer start with this number."""
    return f"incarnation_{incarnation:06}"


def is_lineage(name: str) -> bool:
    """Return whether a file name is that of a record of a trainer's start or of a restore."""
    return bool(_INCARNATION.fullmatch(name) or _RESTORED.fullmatch(name))


def read_records(root: Path, cache: dict[str, LineageRecord] | None = None) -> list[LineageRecord]:
    """Read the records of what each trainer start continued from. This needs no lock.

    `cache` caches records by file name, which is safe because the files never change.
    """
    cache = {} if cache is None else cache
    lineage = root / "lineage"
    there = durable.names_in(lineage)
    for name in there:
        if name not in cache and (match := _RESTORED.fullmatch(name)):
            restored = None if match[3] == "nothing" else f"snapshot_{match[3]}"
            on_purpose = durable.read_file(lineage / name, _LIMIT_BYTES) == _ON_PURPOSE
            made_s = durable.stat_path(lineage / name).st_mtime
            record = LineageRecord((int(match[1]), int(match[2])), restored, on_purpose, made_s)
            cache[name] = record
    return [cache[name] for name in there if name in cache]


def read_identity(root: Path) -> str:
    """Return the root's uuid. Raises OSError if `root.json` is unreadable or damaged."""
    path = root / "root.json"
    try:
        identity = read(_Identity, strict_loads(durable.read_file(path, _LIMIT_BYTES)), path.name)
        if not _UUID.fullmatch(identity.root):
            raise ValueError("`root` is not a valid id")
        return identity.root
    except ValueError as error:
        why = (
            f"damaged ({error}). Restore it from a backup, or recreate it with the `fence.root` "
            "of a manifest"
        )
        raise OSError(errno.EINVAL, why, str(path)) from error
