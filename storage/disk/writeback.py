"""Starts flushing written data early, so that a later fsync has less to wait for."""

from __future__ import annotations

import contextlib
import os


def begin_writeback(fd: int, offset: int, size_bytes: int) -> None:
    """Hint that the kernel should start writing this range to disk. Nothing is guaranteed.

    On Linux, POSIX_FADV_DONTNEED starts writeback and never drops pages that are still dirty.
    """
    with contextlib.suppress(OSError):
        os.posix_fadvise(fd, offset, size_bytes, os.POSIX_FADV_DONTNEED)
