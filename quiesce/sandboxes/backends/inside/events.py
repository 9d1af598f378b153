"""Tells from inotify which folders may have changed, or that all must be checked."""

from __future__ import annotations

import contextlib
import os
import re
import struct

MODIFY, ATTRIB, CLOSE_WRITE = 0x2, 0x4, 0x8
MOVED_FROM, MOVED_TO, CREATE, DELETE = 0x40, 0x80, 0x100, 0x200
IS_DIR = 0x40000000
WRITES = MODIFY | ATTRIB | CLOSE_WRITE
WATCHED = WRITES | MOVED_FROM | MOVED_TO | CREATE | DELETE
EVENT = struct.Struct("iIII")  # watch, mask, cookie and the length of the name


class FolderWatch:
    """Watches up to `limit` paths. After any failure, it reports that anything may have changed."""

    def __init__(self) -> None:
        self.limit, self._fd, self._is_complete = 0, -1, False
        self._folders: dict[int, bytes] = {}

    def restart(self) -> None:
        """Begin a pass in which every folder is added before it is listed."""
        if self.limit and self._fd < 0:
            import ctypes

            self._libc = ctypes.CDLL(None)
            self._fd = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._folders, self._is_complete = {}, self._fd >= 0

    def add(self, path: bytes, folder: bytes) -> None:
        """Report changes in `path` as changes of `folder`."""
        self._is_complete &= len(self._folders) < self.limit
        if self._is_complete:
            watch = self._libc.inotify_add_watch(self._fd, path or b"/", WATCHED)
            self._is_complete = watch >= 0 and self._folders.setdefault(watch, folder) == folder

    def changed(self) -> set[bytes] | None:
        """Return the folders that may have changed since the last call, or None if any may have.

        A write through a hard link raises no event in the folders of the file's other names. So
        the result is None whenever such a link may have come and gone unseen.
        """
        folders = _folders_of_open_files() if self._is_complete else None
        created, written = set(), set()
        for watch, mask, name in self._events():
            # The queue has overflowed, or a folder was added, moved or removed.
            if watch not in self._folders or not mask & (WRITES if mask & IS_DIR else WATCHED):
                return None
            path = self._folders[watch] + b"/" + name
            if folders is None or (mask & (DELETE | MOVED_TO) and path in created):
                return None
            folders.add(self._folders[watch])
            if mask & (CREATE | MOVED_TO):
                created.add(path)
            elif mask & WRITES:
                written.add(path)
        return folders if all(map(os.path.lexists, written - created)) else None

    def _events(self) -> list[tuple[int, int, bytes]]:
        events = []
        with contextlib.suppress(BlockingIOError):
            while self._fd >= 0:
                data, at = os.read(self._fd, 1 << 16), 0
                while at < len(data):
                    watch, mask, _, length = EVENT.unpack_from(data, at)
                    at += EVENT.size + length
                    events.append((watch, mask, data[at - length : at].rstrip(b"\0")))
                if len(events) > 1 << 16:  # a process keeps writing
                    return [(-1, 0, b"")]
        return events


def _folders_of_open_files() -> set[bytes] | None:
    """Return where files are open for writing, or None if unknown. mmap and AIO raise no event."""
    paths = []
    for pid in set(filter(bytes.isdigit, os.listdir(b"/proc"))) - {b"%d" % os.getpid()}:
        try:
            for fd in list(os.scandir(b"/proc/%s/fd" % pid)):
                with contextlib.suppress(FileNotFoundError):
                    if fd.stat(follow_symlinks=False).st_mode & 0o200:
                        paths.append(os.readlink(fd.path))
            with open(b"/proc/%s/maps" % pid, "rb") as maps:
                mapped = re.findall(rb" r[w-][x-]s [^/\n]*(/.*)", maps.read())
            paths += [path.replace(b"\\012", b"\n") for path in mapped]
        except OSError:
            return None
    return {path.rpartition(b"/")[0] for path in paths if path.startswith(b"/")}
