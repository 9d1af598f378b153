"""A lock that lets one thread cancel another's writes without closing a file under them.

A closed descriptor's number is soon reused, so a write in flight could go to the wrong file.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable


class CancellableLock:
    """A lock to hold around each operation, which any thread can cancel without blocking.

    Args:
        let_go: Releases the resources. It is called after `cancel`, as soon as the lock is free,
            and may be called more than once.
    """

    def __init__(self, let_go: Callable[[], None]) -> None:
        self._let_go = let_go
        self._work = threading.Lock()
        self._cancelled = False

    def check(self) -> None:
        """Raise OSError(ECANCELED) if the lock was cancelled."""
        if self._cancelled:
            raise OSError(errno.ECANCELED, "given up: its attempt is over, or its store is closed")

    def cancel(self) -> None:
        """Let the operation in flight finish, and refuse all later ones."""
        self._cancelled = True
        self._clean_up_if_cancelled_and_idle()

    def idle(self, within_s: float) -> bool:
        """Wait until the lock is free, and return False on a timeout."""
        if not self._work.acquire(timeout=within_s):
            return False
        self._work.release()
        return True

    def __enter__(self) -> None:
        self._work.acquire()
        try:
            self.check()
        except OSError:
            self.__exit__()
            raise

    def __exit__(self, *_: object) -> None:
        self._work.release()
        self._clean_up_if_cancelled_and_idle()

    def _clean_up_if_cancelled_and_idle(self) -> None:
        # `cancel` sets the flag before it tries the lock, and a worker checks the flag after it
        # releases the lock. So at least one of them calls `let_go`.
        if self._cancelled and self._work.acquire(blocking=False):
            try:
                self._let_go()
            finally:
                self._work.release()
