"""The writer's lock on a root, and diagnostics about who holds it (F6.1).

The lock belongs to an open file, which a forked child inherits. A data-loader worker could thus
keep the root locked after its trainer has died, so children close their copy.
"""

from __future__ import annotations

import errno
import os
import re
import socket
import time
import weakref
from collections.abc import Iterator, Mapping
from pathlib import Path

from quiesce.fsm.ports.logs import logger
from quiesce.storage.disk import durable

log = logger("quiesce.storage")

LIMIT_BYTES = 4096
# The lock file's content is untrusted, so messages quote it only if it matches this.
_TEXT = re.compile(r"pid ([0-9]{1,10}) on ([\w.-]{1,255}) since [0-9 :+-]{1,40}")


class Lock:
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
            text = durable.read_file(self._path, LIMIT_BYTES).decode(errors="replace").strip()
            said = described(text, holders(self._path), socket.gethostname(), self._path)
            raise BlockingIOError(errno.EAGAIN, f"in use by {said}") from error
        self._fd = fd
        _inheritable.add(self)
        since = time.strftime("%Y-%m-%d %H:%M:%S %z")
        holder = f"pid {os.getpid()} on {socket.gethostname()} since {since}\n"
        try:
            durable.replace_content(fd, holder.encode(), self._path)
        except OSError as error:  # The lock is still held, even if the disk is full.
            log.warning("nobody will read who has this root: %s", error)

    def release(self) -> None:
        """Release the lock. Safe to repeat."""
        if self._fd >= 0:
            durable.close(self._fd)
            self._fd = -1
            _inheritable.discard(self)


_inheritable: weakref.WeakSet[Lock] = weakref.WeakSet()


def _not_mine() -> None:
    """Close a forked child's copies of the locks, which leaves the parent's locks held."""
    for lock in list(_inheritable):
        lock.release()


os.register_at_fork(after_in_child=_not_mine)


def holders(path: Path) -> Mapping[int, str]:
    """Return {pid: command} for the lock's holders that are visible in /proc."""
    found, real = {}, os.path.realpath(path)
    for pid in _numbers("/proc"):
        for fd in _numbers(f"/proc/{pid}/fd"):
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


def _numbers(folder: str) -> Iterator[int]:
    """Yield the folder's numeric entry names as ints, or nothing if it cannot be listed."""
    try:
        names = os.listdir(folder)
    except OSError:
        return
    yield from (int(name) for name in names if name.isdigit())


def described(text: str, found: Mapping[int, str], here: str, path: Path) -> str:
    """Describe who holds a lock, since when, and how to inspect that process.

    `text` is the lock file's content, `found` comes from `holders`, and `here` is this host's name.
    """
    match = _TEXT.fullmatch(text)
    writer = text if match else "another process"
    if match and match[2] != here:
        return f"{writer}; look there: ps -fp {match[1]}"
    if match and int(match[1]) in found:
        return f"{writer} ({found[int(match[1])]}); look: ps -fp {match[1]}"
    if found:
        who = ", ".join(f"pid {pid} ({command})" for pid, command in found.items())
        listed = ",".join(map(str, found))
        return f"{who}, a child that has the lock of {writer}; look: ps -fp {listed}, and end it"
    return (
        f"{writer}, which is not seen here: it is another user's, or in another container that has "
        f"this root; look there, as root: fuser -v {path}"
    )
