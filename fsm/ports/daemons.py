"""Threads that keep no process from ending: a disk that hangs may have one for ever, and those of a
pool are waited for at exit. What they were writing then is what a crash leaves: a folder that was
never published, or one on its way out (F1, F4). The engine and its stores have no others."""

from __future__ import annotations

import asyncio
import contextvars
import errno
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any, TypeVar

T = TypeVar("T")
IDLE_S = 2.0


class Daemons(Executor):
    """One thread for each call."""

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        """Raises OSError where the system gives no thread."""
        future, calls = Future[T](), [partial(fn, *args, **kwargs)]

        def work() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                # Popped: whoever has the answer may close what the call held open.
                future.set_result(calls.pop()())
            except BaseException as error:  # noqa: BLE001  handed to whoever waits
                future.set_exception(error)

        self._start(work)
        return future

    def _start(self, work: Callable[[], None]) -> None:
        try:
            threading.Thread(target=work, name="quiesce aside", daemon=True).start()
        except RuntimeError as error:
            raise OSError(errno.EAGAIN, str(error)) from error


class SerialDaemon(Daemons):
    """One thread for all calls, which are too frequent to start one each. It ends when idle."""

    def __init__(self) -> None:
        self._queue, self._changed = deque[Callable[[], None]](), threading.Condition()
        self._is_running = False

    def _start(self, work: Callable[[], None]) -> None:
        with self._changed:
            if not self._is_running:
                super()._start(self._serve)
                self._is_running = True
            self._queue.append(work)
            self._changed.notify()

    def _serve(self) -> None:
        while True:
            with self._changed:
                if not self._changed.wait_for(lambda: self._queue, IDLE_S):
                    self._is_running = False
                    return
            self._queue.popleft()()


DAEMONS = Daemons()


async def to_daemon(function: Callable[..., T], *arguments: Any) -> T:
    """As `asyncio.to_thread`."""
    work = partial(contextvars.copy_context().run, function, *arguments)
    return await asyncio.get_running_loop().run_in_executor(DAEMONS, work)
