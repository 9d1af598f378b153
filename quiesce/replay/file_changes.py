"""Finds what a call has changed in a run's temporary files, and makes those changes again."""

from __future__ import annotations

import errno
import os
import shutil
import stat
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from msgspec import Struct

from quiesce.participants.local.sharing import Untrusted
from quiesce.storage.disk.contents import Contents
from quiesce.storage.journal import binary_deltas

MAX_BYTES = 64 << 20  # of one call's changed files, which are in memory together
_CLOCK_TICK_NS = 20_000_000  # File times come from a coarser clock.

Listing = dict[str, tuple[int, ...]]  # by path: its mode, inode, size, and two times


class Change(Struct, frozen=True, array_like=True):
    """A path's new state.

    Attributes:
        mode: Its type and permissions, or 0 if it was removed.
        delta: A file's content or a link's target, as a delta to the one in the previous change.
    """

    path: str
    mode: int = 0
    mtime_ns: int = 0
    delta: bytes = b""


def listing_before(roots: Iterable[str]) -> Listing:
    """List the paths, so that `FileHistory.changes` notices even a change within this tick."""
    listing = dict(_walk(roots))
    recent_ns = time.clock_gettime_ns(time.CLOCK_REALTIME) - _CLOCK_TICK_NS
    return {path: (*seen, 0) if seen[-1] >= recent_ns else seen for path, seen in listing.items()}


def _walk(roots: Iterable[str]) -> Iterator[tuple[str, tuple[int, ...]]]:
    pending = list(roots)
    for path in pending:
        try:
            seen = os.lstat(path)
        except FileNotFoundError:
            continue
        if stat.S_ISDIR(seen.st_mode):  # Its entries show their own changes.
            pending += [os.path.join(path, name) for name in os.listdir(path)]
            yield path, (seen.st_mode, 0, 0, 0, 0)
        else:
            yield (
                path,
                (seen.st_mode, seen.st_ino, seen.st_size, seen.st_mtime_ns, seen.st_ctime_ns),
            )


class FileHistory:
    """The changes that the calls of one environment have made, to encode or to apply in order."""

    def __init__(self) -> None:
        self._contents: dict[str, bytes] = {}
        # A journal of an earlier release may have a delta to a file that was removed.
        self._removed: dict[str, str] = {}  # each one's digest in `_on_disk`
        self._on_disk = Contents()

    def changes(
        self, before: Listing, roots: Iterable[str], folder: str, keys: Iterable[bytes]
    ) -> list[Change]:
        """Return the changes since `before`, which must all be below `folder`.

        Raises:
            Untrusted: They cannot be saved. A file with one of the `keys` is a reason.
            OSError: A path cannot be read.
        """
        now = dict(_walk(roots))
        removed = sorted(before.keys() - now.keys())
        changed = sorted(path for path in now.keys() - {folder} if now[path] != before.get(path))
        for path in (*removed, *changed):
            if not (folder and path.startswith(f"{folder}/")):
                raise Untrusted(f"it changes {path}, which is outside the rollout's own folder")
        if sum(now[path][2] for path in changed) > MAX_BYTES:
            raise Untrusted(f"one call changes more than {MAX_BYTES >> 20} MB of files")
        changes = [Change(path) for path in removed]
        for path in removed:
            self._contents.pop(path, None)
        for path in changed:
            mode, _, _, mtime_ns, _ = now[path]
            content = _read(path, mode)
            if any(key in content for key in keys):
                raise Untrusted(f"its file {os.path.basename(path)} contains a key")
            delta = binary_deltas.encode(content, self._contents.get(path, b""))
            self._contents[path] = content
            changes.append(Change(path, mode, mtime_ns, delta))
        return changes

    def apply(self, changes: list[Change]) -> None:
        """Make these changes on disk, and touch nothing that a link shares. Raises OSError."""
        # The replay may have linked a template's files into the folder, so those are replaced.
        linked = {change.path: inode for change in changes if (inode := _linked_inode(change.path))}
        first_names: dict[tuple[int, int, int, bytes], Path] = {}
        for change in changes:
            path = Path(change.path)
            if path.parent.resolve() != path.parent:
                raise OSError(errno.ELOOP, "a symbolic link has replaced its folder", change.path)
            if not change.mode:
                _remove(path)
                if content := self._contents.pop(change.path, b""):
                    self._removed[change.path] = self._on_disk.add(content)
                continue
            base = self._contents.get(change.path, b"")
            if digest := self._removed.pop(change.path, ""):
                base = self._on_disk.get(digest)
            content = binary_deltas.decode(change.delta, base)
            self._contents[change.path] = content
            if change.path not in linked:
                _write(path, change, content)
            elif not _is_unchanged(path, change, content):
                _remove(path)
                # Names that have changed alike were still one file after the call.
                file = linked[change.path], change.mode, change.mtime_ns, content
                if (first := first_names.setdefault(file, path)) == path:
                    _write(path, change, content)
                else:
                    os.link(first, path, follow_symlinks=False)
        for change in reversed(changes):  # A folder may become read-only only once it is filled.
            if stat.S_ISDIR(change.mode):
                os.chmod(change.path, stat.S_IMODE(change.mode))


def _read(path: str, mode: int) -> bytes:
    if stat.S_ISREG(mode):
        return Path(path).read_bytes()
    if stat.S_ISLNK(mode):
        return os.fsencode(os.readlink(path))
    if not stat.S_ISDIR(mode):
        raise Untrusted(f"{os.path.basename(path)} is a socket, a pipe or a device")
    return b""


def _linked_inode(path: str) -> int | None:
    """Return the inode of a regular file that has other names too."""
    try:
        status = os.lstat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return status.st_ino if stat.S_ISREG(status.st_mode) and status.st_nlink > 1 else None


def _is_unchanged(path: Path, change: Change, content: bytes) -> bool:
    """Return whether a file is as saved. A new or removed link to it counts as a change too."""
    try:
        status = path.lstat()
    except FileNotFoundError:
        return False
    is_alike = (status.st_mode, status.st_mtime_ns) == (change.mode, change.mtime_ns)
    return is_alike and stat.S_ISREG(change.mode) and path.read_bytes() == content


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def _write(path: Path, change: Change, content: bytes) -> None:
    """Write a path without hard links. A file keeps its inode, which the agent may have open."""
    is_same_kind = path.is_dir() if stat.S_ISDIR(change.mode) else path.is_file()
    if path.is_symlink() or stat.S_ISLNK(change.mode) or not is_same_kind:
        _remove(path)
    if stat.S_ISDIR(change.mode):
        path.mkdir(exist_ok=True)
    elif stat.S_ISLNK(change.mode):
        path.symlink_to(os.fsdecode(content))
    else:
        path.write_bytes(content)
        path.chmod(stat.S_IMODE(change.mode))
        os.utime(path, ns=(change.mtime_ns, change.mtime_ns))
