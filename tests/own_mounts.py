"""Makes the mounts of tests disappear with their process, even if it is killed."""

from __future__ import annotations

import ctypes

_CLONE_NEWNS = 0x20000
_MS_REC, _MS_PRIVATE = 0x4000, 0x40000


def have() -> None:
    """Enter a private mount namespace, so that only this process and its children see new mounts.

    Inspect them with `nsenter -m -t PID`. Without permission to mount, this does nothing.
    """
    libc = ctypes.CDLL(None)
    if libc.unshare(_CLONE_NEWNS) == 0:
        libc.mount(b"none", b"/", None, _MS_REC | _MS_PRIVATE, None)
