"""The one writer's lock of a root, and who has it (F6.1).

A lock belongs to an open file, and a fork copies that: without care a data-loader worker would
keep the root in use after its trainer has died. So a child lets go of what it inherited.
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
# Of whoever can write there: nothing else of it gets into messages.
_TEXT = re.compile(r"pid ([0-9]{1,10}) on ([\w.-]{1,255}) since [0-9 :+-]{1,40}")


class Lock:
    """Of one root; `taken` is of this process alone."""

    def __init__(self, path: Path) -> None:
        self._path, self._fd = path, -1

    @property
    def taken(self) -> bool:
        return self._fd >= 0

    def take(self, mode: int) -> None:
        """mode: of the file. Raises BlockingIOError naming the holder, OSError for the disk."""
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
        except OSError as error:  # the lock is taken all the same, also on a full disk
            log.warning("nobody will read who has this root: %s", error)

    def release(self) -> None:
        """Safe to repeat."""
        if self._fd >= 0:
            durable.close(self._fd)
            self._fd = -1
            _inheritable.discard(self)


_inheritable: weakref.WeakSet[Lock] = weakref.WeakSet()


def _not_mine() -> None:
    """In a forked child. Closing its copy leaves the parent's lock as it is."""
    for lock in list(_inheritable):
        lock.release()


os.register_at_fork(after_in_child=_not_mine)


def holders(path: Path) -> Mapping[int, str]:
    """{pid: command} of the processes that have this lock, as far as /proc shows them."""
    found, real = {}, os.path.realpath(path)
    for pid in _numbers("/proc"):
        for fd in _numbers(f"/proc/{pid}/fd"):
            try:
                # A path is compared, not a status: asking a file system that hangs would hang.
                if os.readlink(f"/proc/{pid}/fd/{fd}") != real:
                    continue
                if "FLOCK" in Path(f"/proc/{pid}/fdinfo/{fd}").read_text():
                    words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
                    found[pid] = b" ".join(words).decode(errors="replace").strip()[:80]
            except OSError:  # it ended meanwhile, or is another user's
                continue
    return found


def _numbers(folder: str) -> Iterator[int]:
    try:
        names = os.listdir(folder)
    except OSError:
        return
    yield from (int(name) for name in names if name.isdigit())


def described(text: str, found: Mapping[int, str], here: str, path: Path) -> str:
    """Who has a lock, since when, and how to look. text: what its holder wrote into it."""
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
