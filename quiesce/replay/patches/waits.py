"""Patches the waits of threads, so that alarms end them and the server outlasts them.

Futures, events, queues and semaphores all wait on a lock that `threading.Condition` allocates.
That lock also shows when a thread is at rest.
"""

from __future__ import annotations

import asyncio
import math
import selectors
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from time import monotonic  # the real one: patches leave this package alone
from typing import Any

from quiesce.replay import callers
from quiesce.replay.alarms import TICK_S, has_thread_alarm
from quiesce.replay.blocking import scope_on_loop, serve_threads
from quiesce.replay.context import CURRENT, THIS_THREAD
from quiesce.replay.own_work import Wait, waiting
from quiesce.replay.patches.plain_threads import note_join
from quiesce.replay.patches.replacing import replace
from quiesce.replay.thread_probe import waiting_frame

POLLING_TIMEOUT_S = 2e6  # about the longest that `poll` accepts


def install() -> None:
    """Patch `threading.Condition`, `Thread.join`, `time.sleep` and `select`. Safe to repeat."""
    vars(threading)["_allocate_lock"] = _allocate_lock
    replace((threading.Thread, "join", _join))
    replace((time, "sleep", _sleep), mark="waits_in_slices")
    replace((selectors.DefaultSelector, "select", _select_of_loop), mark="notes_idling")


def install_for_alarms() -> None:
    """Patch the waits that matter only once a thread sets an alarm. Safe to repeat."""
    replace(
        (selectors.PollSelector, "select", _select),
        (subprocess.Popen, "wait", _wait_for_process),
        (subprocess.Popen, "communicate", _communicate),
        mark="waits_in_slices",
    )


def _allocate_lock() -> Any:
    is_sliced = bool(has_thread_alarm() or scope_on_loop())
    is_watched = is_sliced or THIS_THREAD.job is not None
    if is_watched and sys._getframe(1).f_code is threading.Condition.wait.__code__:
        # A thread starts without the event loop, and a pool holds a global lock meanwhile.
        caller = sys._getframe(2).f_back
        if caller is None or caller.f_code.co_qualname != "Thread.start":
            return _WaitersLock(is_sliced=is_sliced)
    return threading.Lock()


class _WaitersLock:
    def __init__(self, *, is_sliced: bool) -> None:
        self._run = CURRENT.get()
        self._is_sliced = is_sliced
        self._lock = threading.Lock()
        self._job = THIS_THREAD.job

    def release(self) -> None:
        if self._job is not None:
            self._job.wait = None  # It may be a while until its thread gets to run.
        callers.note_wake_up(self._run)
        self._lock.release()

    def acquire(self, blocking: bool = True, timeout: float = math.inf) -> bool:
        limit_s = timeout if blocking else 0.0
        with waiting(_kind_of(limit_s)):
            if self._is_sliced:
                is_acquired = _wait(self._lock.acquire, limit_s)
            else:
                is_acquired = self._lock.acquire(timeout=-1 if limit_s == math.inf else limit_s)
        if not is_acquired and limit_s > 0:  # A pool checks for an idle thread without waiting.
            _note_expiry(is_limit=True)
        return is_acquired


def _note_expiry(*, is_limit: bool) -> None:
    if (run := CURRENT.get()) is not None:
        run.note_wait_expired(is_limit=is_limit)


def _kind_of(limit_s: float) -> Wait:
    return "timed" if limit_s < math.inf or has_thread_alarm() else "untimed"


def _join(real: Any) -> Any:
    def join(self: threading.Thread, timeout: float | None = None) -> None:
        def attempt(timeout: float | None) -> bool:
            real(self, timeout)
            return not self.is_alive()

        note_join(self)
        limit_s = math.inf if timeout is None else timeout
        with waiting(_kind_of(limit_s)):
            if has_thread_alarm() or scope_on_loop():
                _wait(attempt, limit_s)
            else:
                real(self, timeout)

    return join


def _sleep(real: Any) -> Any:
    def sleep(seconds: float, /) -> None:
        if has_thread_alarm() and seconds > TICK_S:
            _wait(lambda timeout: real(timeout), seconds)  # noqa: PLW0108
        else:
            real(seconds)
        # `subprocess` polls only for its process.
        if waiting_frame(sys._getframe()).f_globals is not vars(subprocess):
            _note_expiry(is_limit=False)

    return sleep


def _select_of_loop(real: Any) -> Any:
    """Count a thread's event loop as waiting, unless it has I/O of its own."""

    def select(self: Any, timeout: float | None = None) -> Any:
        loop: Any = THIS_THREAD.job and asyncio._get_running_loop()
        if loop is None or len(self.get_map()) > 1:  # One socket only wakes the loop.
            return real(self, timeout)
        # Those time limits follow the run's clock.
        timers = (t for t in loop._scheduled if not getattr(t, "is_time_limit", False))
        with waiting("untimed" if all(timer.cancelled() for timer in timers) else "timed"):
            return real(self, timeout)

    return select


def _select(real: Any) -> Any:
    def select(self: Any, timeout: float | None = None) -> Any:
        if not has_thread_alarm():
            return real(self, timeout)
        _wait(lambda timeout: bool(real(self, timeout)), math.inf if timeout is None else timeout)
        return real(self, 0)

    return select


def _polling(timeout: float | None) -> float | None:
    """Return a timeout under which `subprocess` polls, if an alarm has to interrupt it."""
    return POLLING_TIMEOUT_S if timeout is None and has_thread_alarm() else timeout


def _wait_for_process(real: Any) -> Any:
    return lambda self, timeout=None: real(self, _polling(timeout))


def _communicate(real: Any) -> Any:
    return lambda self, input=None, timeout=None: real(self, input, _polling(timeout))  # noqa: A006


def _wait(attempt: Callable[..., bool], limit_s: float) -> bool:
    """Repeat short attempts until one succeeds or the time is up, and return the last result."""
    end_s = monotonic() + limit_s
    scope = scope_on_loop()
    while not attempt(timeout=max(0.0, min(TICK_S, end_s - monotonic()))):
        if monotonic() >= end_s:
            return False
        if scope is not None and scope.run.jobs.waits_for_loop:
            return serve_threads(scope, lambda: attempt(timeout=0.0), end_s)
    return True
