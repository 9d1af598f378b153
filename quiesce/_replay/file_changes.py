"""Finds what a call has changed in a run's temporary files, and makes those changes again (H50)."""

from __future__ import annotations

import os
import shutil
import stat
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from msgspec import Struct

from quiesce.participants.local.states import Untrusted
from quiesce.storage.journal import binary_deltas

MAX_BYTES = 64 << 20  # of one call's changed files, which the journal keeps in memory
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
        """Make these changes on disk. Raises OSError."""
        for change in changes:
            path = Path(change.path)
            is_folder = path.is_dir() and not path.is_symlink()
            if not is_folder:
                if not (stat.S_ISREG(change.mode) and path.is_file()) or path.is_symlink():
                    path.unlink(missing_ok=True)
            elif not stat.S_ISDIR(change.mode):
                shutil.rmtree(path)
            if change.mode:
                content = binary_deltas.decode(change.delta, self._contents.get(change.path, b""))
                self._contents[change.path] = content
                _write(path, change, content)
        for change in reversed(changes):  # A folder may become read-only only once it is filled.
            if change.mode and not stat.S_ISLNK(change.mode):
                os.chmod(change.path, stat.S_IMODE(change.mode))


def _read(path: str, mode: int) -> bytes:
    if stat.S_ISREG(mode):
        return Path(path).read_bytes()
    if stat.S_ISLNK(mode):
        return os.fsencode(os.readlink(path))
    if not stat.S_ISDIR(mode):
        raise Untrusted(f"{os.path.basename(path)} is a socket, a pipe or a device")
    return b""


def _write(path: Path, change: Change, content: bytes) -> None:
    if stat.S_ISDIR(change.mode):
        path.mkdir(exist_ok=True)
    elif stat.S_ISLNK(change.mode):
        path.symlink_to(os.fsdecode(content))
    else:
        path.write_bytes(content)  # The agent may have the file open, so its inode stays.
        os.utime(path, ns=(change.mtime_ns, change.mtime_ns))
