"""Keeps an agent's wait on the event loop's thread from hanging its process.

Recorded calls need that thread. An agent may block it until one of them ends, on a built-in lock,
a pipe or a sleep. No patch sees all such waits, but a signal interrupts them, and its handler can
run the event loop.
"""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator
from time import monotonic, thread_time  # the real ones: patches leave this package alone
from types import FrameType
from typing import Any

from quiesce.replay.blocking import ADVICE, scope_on_loop, serve_threads
from quiesce.replay.callers import LIVE
from quiesce.replay.context import BLOCKED, CURRENT
from quiesce.replay.thread_probe import is_locked, is_sleep, waiting_frame

CHECK_S = 0.2
SERVE_S = 1.0  # The agent's wait then gets its next chance to end.
DEADLOCK_CHECKS = 50
MAX_IDLE_CPU_SHARE = 0.05


@contextlib.contextmanager
def watching(loop: Any) -> Iterator[None]:
    """Watch the event loop that this thread runs. Only the main thread can be interrupted."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    watcher = _Watcher(loop)
    before = signal.signal(signal.SIGURG, watcher.on_signal)
    thread = threading.Thread(target=watcher.run, name="quiesce-stalls", daemon=True)
    thread.start()
    try:
        yield
    finally:
        watcher.stopped.set()
        thread.join()
        signal.signal(signal.SIGURG, before or signal.SIG_DFL)


def _threads_need_loop() -> bool:
    return any(run.jobs.waits_for_loop for run in LIVE.copy())


class _Watcher:
    def __init__(self, loop: Any) -> None:
        self.stopped = threading.Event()
        self._loop = loop
        self._thread = threading.get_ident()
        self._has_answered = True
        self._place: object = None  # the run and the instruction that the last signal interrupted
        self._sleep: FrameType | None = None  # the call of `time.sleep`, if it was in one
        self._cpu_s = 0.0
        self._idle_checks = 0

    def run(self) -> None:
        while not self.stopped.wait(CHECK_S):
            if self._has_answered and LIVE:
                self._has_answered = False
                self._loop.call_soon_threadsafe(self._answer)
            elif not self._has_answered and _threads_need_loop():
                signal.pthread_kill(self._thread, signal.SIGURG)

    def _answer(self) -> None:
        self._has_answered = True
        self._place = None
        self._sleep = None

    def on_signal(self, _: int, frame: FrameType | None) -> None:
        scope = scope_on_loop()
        if scope is None or frame is None:
            return
        self._count_idle_checks(scope, waiting_frame(frame))
        # One sleep ends by itself, but a series of them may poll for a thread.
        may_wait = is_locked(frame) and frame is not self._sleep
        self._sleep = frame if is_sleep(frame) else None
        if not self._idle_checks:
            return
        if self._loop not in BLOCKED:
            if may_wait or (CURRENT.get() is not None and scope.run.jobs.waits_for_loop):
                serve_threads(scope, lambda: not _threads_need_loop(), monotonic() + SERVE_S)
        elif self._idle_checks >= DEADLOCK_CHECKS and may_wait:
            # The lock's holder is further down this stack, so it cannot continue first.
            error = (
                "An async step or an evaluation seems to wait for a lock that an agent holds "
                f"across a blocking call inside `async def`. {ADVICE}"
            )
            scope.fail(error)
            raise RuntimeError(error)

    def _count_idle_checks(self, scope: object, frame: FrameType) -> None:
        place = id(scope), frame.f_code, frame.f_lasti
        cpu_s = thread_time()
        is_idle = place == self._place and cpu_s - self._cpu_s < CHECK_S * MAX_IDLE_CPU_SHARE
        self._idle_checks = self._idle_checks + 1 if is_idle else 0
        self._place = place
        self._cpu_s = cpu_s
