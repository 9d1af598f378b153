"""Lets a cancelled or overdue run stop waiting for an anyio thread, from anyio 4.17 on.

Such a task waits through callbacks, and keeps waiting when it is cancelled.
"""

from __future__ import annotations

import asyncio
import functools
import importlib
from typing import Any

from quiesce.replay.context import CURRENT, SCOPE
from quiesce.replay.patches.replacing import replace


@functools.cache
def install() -> None:
    """Patch anyio's pool. Its module takes long to import, so call this at the first use."""
    backend = importlib.import_module("anyio._backends._asyncio")
    if hasattr(backend, "WorkerThreadPool"):
        replace((backend.WorkerThreadPool, "submit", _submit))


def _submit(real: Any) -> Any:
    def submit(*args: Any, **kwargs: Any) -> Any:
        future = real(*args, **kwargs)
        run = CURRENT.get()
        if run is None or run.over or not run.loop.is_this_thread():
            return future
        return _Result(run, future)

    return submit


class _Result(asyncio.Future[Any]):
    """Gets the outcome of a thread's future unless the run ends first."""

    def __init__(self, run: Any, inner: asyncio.Future[Any]) -> None:
        super().__init__()
        self._run = run
        self._watch = getattr(SCOPE.get(), "watch", None)
        inner.add_done_callback(self._copy)

    def remove_done_callback(self, callback: Any, /) -> int:
        """End a wait. Once the run is cancelled or overdue, anyio may begin no other."""
        removed = super().remove_done_callback(callback)
        limit = self._watch and self._watch.limit
        if self._run.cancelled or (limit and limit.expired()):
            self.cancel()
        return removed

    def _copy(self, inner: asyncio.Future[Any]) -> None:
        error = inner.exception()
        if self.done():
            return
        if error is None:
            self.set_result(inner.result())
        else:
            self.set_exception(error)
