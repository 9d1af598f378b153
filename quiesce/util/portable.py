"""The system calls that Linux has and macOS lacks or spells differently, with their fallbacks.

Sandboxes need Linux, and do not use this module. Code that only reads /proc does without it.
"""

from __future__ import annotations

import _thread
import contextlib
import ctypes
import errno
import fcntl
import os
import signal
import socket
from collections.abc import Callable
from time import sleep  # the real one: patches leave this package alone

REMOTE_IO_ERROR: int = getattr(errno, "EREMOTEIO", errno.EIO)
PARENT_POLL_S = 0.1

_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36
_MAXPATHLEN = 1024
_prctl = getattr(ctypes.CDLL(None), "prctl", None)
_LOCAL_FILE_SYSTEMS = {  # by the `f_type` that Linux reports
    0xEF53: "ext4",
    0x58465342: "xfs",
    0x9123683E: "btrfs",
    0x2FC12FC1: "zfs",
    0xF2F52010: "f2fs",
    0x01021994: "tmpfs",
    0x794C7630: "overlay",
}


def tcp_options(**values: int) -> list[tuple[int, int, int]]:
    """Return the arguments of `setsockopt` for those of these options that the system has."""
    if "TCP_KEEPIDLE" in values and not hasattr(socket, "TCP_KEEPIDLE"):
        values["TCP_KEEPALIVE"] = values["TCP_KEEPIDLE"]  # its name on macOS
    return [
        (socket.IPPROTO_TCP, getattr(socket, name), value)
        for name, value in values.items()
        if hasattr(socket, name)
    ]


def reset_signals_in_forks(reset: Callable[[], None]) -> None:
    """Call `reset` in each forked child, before it receives any signal.

    A pool may terminate a child that has only just been forked. The parent's handlers would
    swallow that signal, and the pool would wait for ever.
    """
    forking = _thread._local()

    def block() -> None:
        # Read the mask first, because a handler's exception may interrupt the call that sets it.
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())

    def unblock() -> None:
        if (mask := vars(forking).pop("mask", None)) is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=reset)
    os.register_at_fork(after_in_child=unblock)


def flush_drive(fd: int) -> None:
    """Complete an fsync on macOS, where that leaves the data in the drive's own cache."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
        except OSError as error:  # Some file systems, such as network shares, have only fsync.
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise


def is_on_local_disk(fd: int) -> bool:
    """Return whether a file is known to be on a file system that only this kernel writes."""
    status = (ctypes.c_ulong * 512)()  # This is larger than any system's `struct statfs`.
    return ctypes.CDLL(None).fstatfs(fd, status) == 0 and status[0] in _LOCAL_FILE_SYSTEMS


def unnamed_file_flag() -> int:
    """Return O_TMPFILE, or raise the OSError of a file system that lacks it."""
    if not hasattr(os, "O_TMPFILE"):
        raise OSError(errno.EOPNOTSUPP, "this system has no O_TMPFILE")
    return os.O_TMPFILE


def drop_from_cache(fd: int, offset: int, size_bytes: int) -> None:
    """Advise the kernel that this range of a file will not be read soon."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(fd, offset, size_bytes, os.POSIX_FADV_DONTNEED)


def path_to(fd: int) -> str:
    """Return a path that leads to an open file. Raises FileNotFoundError if macOS has none."""
    if not hasattr(fcntl, "F_GETPATH"):
        return f"/proc/self/fd/{fd}"
    path = os.fsdecode(fcntl.fcntl(fd, fcntl.F_GETPATH, bytes(_MAXPATHLEN)).partition(b"\0")[0])
    if not os.path.samestat(os.stat(path), os.fstat(fd)):  # Another file has taken its name.
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
    return path


def may_have_children() -> bool:
    """Return False if this process has no child. On macOS, only Python 3.13 can tell."""
    try:
        if hasattr(os, "waitid"):
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def has_exited(pid: int) -> bool:
    """Check a process without reaping it. Before Python 3.13, macOS can tell only after that."""
    with contextlib.suppress(ChildProcessError):  # It was reaped, or is a fork server's child.
        if hasattr(os, "waitid"):
            return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    try:
        os.getpgid(pid)
    except ProcessLookupError:
        return True
    return False


def die_with(parent: int) -> None:
    """Have this process killed when its parent dies. The caller checks that it still lives."""
    if _prctl is None:
        _thread.start_new_thread(_die_after, (parent,))
    else:
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def signal_parents_death(number: int) -> None:
    """Have this process signalled when its parent dies. Only Linux does that."""
    if _prctl is not None:
        _prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)


def _die_after(parent: int) -> None:
    while os.getppid() == parent:
        sleep(PARENT_POLL_S)
    os.kill(os.getpid(), signal.SIGKILL)


def set_process_name(name: str) -> None:
    if _prctl is not None:
        _prctl(_PR_SET_NAME, name.encode(), 0, 0, 0)


def adopt_orphans() -> None:
    """Become the parent of every descendant whose own parent dies, where that is possible."""
    if _prctl is not None:
        _prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
