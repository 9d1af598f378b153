"""Lets a thread do the blocking work of a call that the event loop records for it.

SQLite's connections, reentrant locks and thread-local values belong to the thread that has them.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, InvalidStateError
from contextvars import Context, copy_context
from typing import Any

from quiesce.replay import executing
from quiesce.replay.context import THIS_THREAD, submit_to_loop


class Mailbox:
    """Passes blocking work from the event loop to the thread that waits for the call."""

    def __init__(self) -> None:
        self._requests = deque[tuple[Callable[[], Any], Future[Any]]]()
        self._has_news = threading.Event()
        self._is_closed = False

    async def submit(self, work: Callable[[], Any]) -> Any:
        done = Future[Any]()
        self._requests.append((functools.partial(copy_context().run, work), done))
        self._has_news.set()
        if self._is_closed:
            done.cancel()
        return await asyncio.wrap_future(done)

    def call[T](self, call: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop) -> T:
        """Make a call on the event loop, and do the work that it submits until it has ended."""
        recording = submit_to_loop(call, loop)
        try:
            self._serve_until(recording)
            return recording.result()
        except BaseException:
            if not loop.is_closed():
                recording.cancel()
            raise

    def _serve_until(self, recording: Future[Any]) -> None:
        """Do the submitted work. To the thread's run, all of this is one wait for a call."""
        recording.add_done_callback(lambda _: self._has_news.set())
        job, THIS_THREAD.job = THIS_THREAD.job, None
        if job is not None:
            job.wait = "untimed"
        try:
            while not recording.done():
                with executing.code_of(None):
                    self._has_news.wait()
                self._has_news.clear()
                Context().run(self._serve)  # What it sends to the event loop is not the run's.
        finally:
            self._is_closed = True
            for _, done in self._requests.copy():
                Context().run(done.cancel)
            THIS_THREAD.job = job
            if job is not None:
                job.wait = None

    def _serve(self) -> None:
        while self._requests:
            work, done = self._requests[0]
            with contextlib.suppress(InvalidStateError):  # The run may end meanwhile.
                try:
                    result = None if done.cancelled() else work()
                except Exception as error:  # noqa: BLE001  # it is raised on the event loop
                    done.set_exception(error)
                else:
                    done.set_result(result)
            self._requests.popleft()
