"""What the host does to make the scans inside a sandbox cheap."""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import time
from pathlib import Path

from quiesce.sandboxes.backends.inside import files
from quiesce.sandboxes.backends.port import SandboxError
from quiesce.sandboxes.backends.scratch import Scratch
from quiesce.storage.disk import durable

INOTIFY = Path("/proc/sys/fs/inotify")


class WatchQuota:
    """One sandbox's share of the user's inotify limits, which is released when `stack` closes.

    All sandboxes together take at most half, because the agents' own tools need watches too. A
    share is a number of locked bytes in a file that all servers use.
    """

    def __init__(self, stack: contextlib.AsyncExitStack) -> None:
        self._fd, self._watches, self._is_closed = -1, 0, False
        self._units = set[int]()
        stack.callback(self._close)

    def reserve(self, watches: int) -> int:
        """Try to grow the share to this many watches, and return its size."""
        if watches > self._watches and not self._is_closed:
            with contextlib.suppress(OSError, SandboxError, ZeroDivisionError):
                self._grow(watches)
        return self._watches

    def _grow(self, watches: int) -> None:
        instances = min(int((INOTIFY / "max_user_instances").read_text()), 1024)
        per_unit = int((INOTIFY / "max_user_watches").read_text()) // instances
        if self._fd < 0:
            with (scratch := Scratch(None, "inotify")).locked():
                self._fd = os.open(scratch.path / "shares", os.O_RDWR | os.O_CREAT, 0o600)
        units = set(self._units)
        for unit in range(instances // 2):
            with contextlib.suppress(BlockingIOError):
                self._lock(unit, fcntl.F_WRLCK)
                units.add(unit)
            if len(units) * per_unit >= watches:
                self._units, self._watches = units, len(units) * per_unit
                return
        for unit in units - self._units:  # watching only some folders would not help
            self._lock(unit, fcntl.F_UNLCK)

    def _lock(self, unit: int, kind: int) -> None:
        fcntl.fcntl(self._fd, fcntl.F_OFD_SETLK, struct.pack("hhqqq", kind, 0, unit, 1, 0))

    def _close(self) -> None:
        self._is_closed = True
        durable.close(self._fd)


class UpperLayer:
    """The writable layer of a container's root. The host reads only the names of its folders."""

    def __init__(self, path: str) -> None:
        self._root = os.fsencode(path)
        self._listed: dict[bytes, tuple[object, list[tuple[bytes, int]]]] = {}

    def folders(self) -> list[str] | None:
        """Return the only folders that can differ from the image, or None if they are unknown."""
        listed, now_ns = {}, time.time_ns()
        try:
            root = os.lstat(self._root)
            pending = [(b"", root.st_ino)]
            for folder, inode in pending:
                status = os.lstat(self._root + folder)
                stamp, below = self._listed.get(folder, (None, []))
                if stamp != files.stamp(status):
                    below = self._subfolders(folder, (root.st_dev, inode))
                    stamp = None if files.is_fresh(status, now_ns) else files.stamp(status)
                listed[folder] = stamp, below
                pending += below
        except OSError:
            return None
        self._listed = dict(listed)
        return list(map(files.text, listed))

    def _subfolders(self, folder: bytes, identity: tuple[int, int]) -> list[tuple[bytes, int]]:
        with durable.closing(os.open(self._root + folder, durable.DIRECTORY)) as fd:
            status = os.fstat(fd)
            if (status.st_dev, status.st_ino) != identity:  # a link may lead out of the layer
                raise FileNotFoundError(folder)
            return sorted(
                (folder + b"/" + os.fsencode(entry.name), entry.inode())
                for entry in os.scandir(fd)
                if entry.is_dir(follow_symlinks=False)
            )
