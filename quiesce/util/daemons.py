"""Executors whose daemon threads never keep the process from exiting.

A hung disk can block a thread forever, and Python waits for the threads of a pool at exit. The
engine and its stores therefore use only these threads. One that is killed at exit leaves what a
crash would: an unpublished folder, or one that was being deleted (F1, F4).
"""

from __future__ import annotations

import asyncio
import contextvars
import errno
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any

IDLE_S = 2.0


class DaemonExecutor(Executor):
    """An executor that starts a daemon thread for each call."""

    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Schedule the call. Raises OSError if the system cannot start a thread."""
        future, calls = Future[T](), [partial(fn, *args, **kwargs)]

        def work() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                # Drop our reference to the call, so that what it holds open can be closed as soon
                # as the caller has the result.
                future.set_result(calls.pop()())
            except BaseException as error:  # noqa: BLE001  passed on to the caller
                future.set_exception(error)

        self._start(work)
        return future

    def _start(self, work: Callable[[], None]) -> None:
        """Run `work` in a new daemon thread, or raise OSError if none can be started."""
        try:
            threading.Thread(target=work, name="quiesce aside", daemon=True).start()
        except RuntimeError as error:
            raise OSError(errno.EAGAIN, str(error)) from error


class SerialDaemonExecutor(DaemonExecutor):
    """An executor with one daemon thread, for calls that are too frequent to start one each.

    The thread exits after `IDLE_S` without work.
    """

    def __init__(self) -> None:
        self._queue, self._changed = deque[Callable[[], None]](), threading.Condition()
        self._is_running = False

    def _start(self, work: Callable[[], None]) -> None:
        """Queue `work` for the single thread, and start that thread if it is not running."""
        with self._changed:
            if not self._is_running:
                super()._start(self._serve)
                self._is_running = True
            self._queue.append(work)
            self._changed.notify()

    def _serve(self) -> None:
        """Run the queued calls in order, and return after `IDLE_S` without any."""
        while True:
            with self._changed:
                if not self._changed.wait_for(lambda: self._queue, IDLE_S):
                    self._is_running = False
                    return
            self._queue.popleft()()


DAEMONS = DaemonExecutor()


async def to_daemon[T](function: Callable[..., T], *arguments: Any) -> T:
    """Run the function in a daemon thread, like `asyncio.to_thread`."""
    work: Callable[[], T] = partial(contextvars.copy_context().run, function, *arguments)
    return await asyncio.get_running_loop().run_in_executor(DAEMONS, without_stop_iteration, work)


def without_stop_iteration[T](function: Callable[..., T], *arguments: Any) -> T:
    """Call a function for a future, which would refuse a `StopIteration` and stay pending."""
    try:
        return function(*arguments)
    except StopIteration as error:
        raise RuntimeError("A function in a thread raised StopIteration.") from error
