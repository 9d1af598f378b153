"""Raises this process's limit on open files, and notices when they run out all the same."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import resource
import socket
from pathlib import Path
from typing import Any

from quiesce.util.logs import logger

log = logger("quiesce.open_files")

# Some containers allow a billion, and some programs close every possible descriptor as they start.
MAX_LIMIT = 1 << 20
MACOS_LIMIT = 10_240  # OPEN_MAX. It may refuse more, although its hard limit is infinite.
SHORTAGE = "ran out of open files. Raise `ulimit -Hn`, or lower the concurrency"
FAILED_STEP = "OutOfOpenFiles"  # in a journal, the kind of failure of a step that ran out
_ERRORS = (errno.EMFILE, errno.ENFILE)
_short_pids = set[int]()  # A forked child must not inherit its parent's shortage.


def raise_limit() -> int:
    """Raise the soft limit as far as the hard one allows, and return it. Children inherit it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MAX_LIMIT if hard == resource.RLIM_INFINITY else min(hard, MAX_LIMIT)
    for limit in (wanted, min(wanted, MACOS_LIMIT)):
        if soft < limit:
            with contextlib.suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                return limit
    return soft


def are_used_up() -> bool:
    """Return whether this process has no descriptors to spare right now."""
    try:
        for descriptor in os.pipe():
            os.close(descriptor)
    except OSError as error:
        return is_shortage(error)
    return False


def is_shortage(error: BaseException | None) -> bool:
    """Return whether this process's lack of descriptors caused the error, and warn the first time.

    The same error from a sandbox with a limit of its own is the policy's doing, and must not earn
    it another sample.
    """
    pending = [error]
    seen = set[int]()
    while pending:
        if (item := pending.pop()) is None or id(item) in seen:
            continue
        if isinstance(item, OSError) and item.errno in _ERRORS and _has_run_short(item):
            return True
        seen.add(id(item))
        pending += [item.__cause__, item.__context__]
        pending += item.exceptions if isinstance(item, BaseExceptionGroup) else ()
    return False


def _has_run_short(error: OSError) -> bool:
    # Rollouts free their descriptors as they fail, so the last of them may find plenty.
    if (pid := os.getpid()) in _short_pids:
        return True
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    with contextlib.suppress(OSError):
        if error.errno == errno.EMFILE and len(list(Path("/dev/fd").iterdir())) < limit // 2:
            return False
    _short_pids.add(pid)
    log.warning(
        "Process %d %s. Its limit is %d. Rollouts that are affected get no reward, and start "
        "over. This is logged only once.",
        pid,
        SHORTAGE,
        limit,
    )
    return True


class _CannotAccept(OSError):
    """A `QuietListener` has no descriptor for a connection, and has logged that itself."""


class QuietListener(socket.socket):
    """Takes over a listening socket, and waits quietly while descriptors are lacking.

    When `accept` fails, asyncio logs a traceback and schedules a retry. It then calls `accept`
    again at once, for each place in the backlog, so the tracebacks and retries multiply.
    """

    def __init__(self, listener: socket.socket) -> None:
        super().__init__(fileno=listener.detach())
        self._has_just_failed = False
        logging.getLogger("asyncio").addFilter(_is_unreported)

    def accept(self) -> tuple[socket.socket, Any]:
        """Accept a connection. Right after a shortage, report that none is waiting."""
        if self._has_just_failed:
            self._has_just_failed = False
            raise BlockingIOError
        try:
            return super().accept()
        except OSError as error:
            if not is_shortage(error):
                raise
            self._has_just_failed = True
            raise _CannotAccept(*error.args) from None


def _is_unreported(record: logging.LogRecord) -> bool:
    return not (record.exc_info and isinstance(record.exc_info[1], _CannotAccept))
