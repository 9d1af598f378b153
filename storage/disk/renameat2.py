"""Wraps the renameat2 system call, because Python has no rename that refuses to overwrite."""

from __future__ import annotations

import ctypes
import errno
import os

_RENAME_NOREPLACE, _AT_FDCWD = 1, -100
_libc = ctypes.CDLL(None, use_errno=True)


def renameat2(source: str, target: str) -> int:
    """Rename with RENAME_NOREPLACE, and return 0 or the errno."""
    if not hasattr(_libc, "renameat2"):  # glibc before 2.28, older musl
        return errno.ENOSYS
    done: int = _libc.renameat2(
        _AT_FDCWD, os.fsencode(source), _AT_FDCWD, os.fsencode(target), _RENAME_NOREPLACE
    )
    return ctypes.get_errno() if done else 0
