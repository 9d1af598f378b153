"""Runs the function of a step in a forked process, so that a hang or a crash ends only that."""

from __future__ import annotations

import contextlib
import gc
import math
import os
import pickle
import signal
import stat
import sys
import tempfile
import threading
import warnings
from collections.abc import Callable
from contextvars import Context
from time import monotonic  # the real one: patches leave this package alone
from typing import IO, NoReturn

from quiesce.storage.journal.journal import Failure
from quiesce.util import portable
from quiesce.util.reply import Reply

POLL_S = 0.01


def outcome_in_process(
    work: Callable[[], Reply | Failure], timeout_s: float | None, cancelled: threading.Event
) -> Reply | Failure:
    """Return the outcome of `work` in a child process, whose process group is then killed."""
    # Python 3.12 warns of any fork beside threads, which the caller could do nothing about.
    warnings.filterwarnings("ignore", category=DeprecationWarning, module=__name__)
    with tempfile.TemporaryFile() as file:
        parent = os.getpid()
        child = os.fork()
        if child == 0:
            Context().run(_run_child, work, file, parent)
        end_s = monotonic() + (timeout_s or math.inf)
        ended = 0
        try:
            while not (ended or monotonic() >= end_s or cancelled.wait(POLL_S)):
                ended, status = os.waitpid(child, os.WNOHANG)
        finally:
            if not ended:
                os.kill(child, signal.SIGKILL)  # It may not have created its group yet.
                os.waitpid(child, 0)
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(child, signal.SIGKILL)
        if not ended:
            return Failure("TimeoutError", f"The step took more than {timeout_s} s.")
        code = os.waitstatus_to_exitcode(status)
        file.seek(0)
        if code == 0 and (data := file.read()):
            outcome: Reply | Failure = pickle.loads(data)
            return outcome
    how = f"exit code {code}" if code >= 0 else f"signal {-code} ({signal.strsignal(-code)})"
    return Failure("ChildProcessError", f"The step's process ended with {how}, without a result.")


def _run_child(work: Callable[[], Reply | Failure], file: IO[bytes], parent: int) -> NoReturn:
    code = 1
    try:
        os.setsid()
        portable.die_with(parent)
        if os.getppid() == parent:
            _detach_from_server()
            pickle.dump(work(), file)
            file.flush()
            code = 0
    except SystemExit as request:
        code = request.code if isinstance(request.code, int) else 1
    finally:
        try:
            sys.stdout.flush()
        finally:
            os._exit(code)


def _detach_from_server() -> None:
    gc.freeze()  # The finalizers of the server's garbage must not run twice.
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # The inherited streams hold the parent's pending output, and may be locked.
    sys.stdout = os.fdopen(1, "w", buffering=1, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, closefd=False)
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        numpy_random.seed()  # Every child would otherwise draw the same numbers.
    # A copy would keep the server's connections open. The numbers stay taken for their objects.
    nothing = os.open(os.devnull, os.O_RDWR)
    for descriptor in map(int, os.listdir("/dev/fd")):
        with contextlib.suppress(OSError):
            mode = os.fstat(descriptor).st_mode
            if descriptor > sys.stderr.fileno() and (stat.S_ISSOCK(mode) or stat.S_ISFIFO(mode)):
                os.dup2(nothing, descriptor, inheritable=False)
