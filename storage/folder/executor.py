"""Runs a store's disk work off the event loop, and waits for it when the store closes."""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.logs import logger
from quiesce.storage.parts.part import PartFolder

log = logger("quiesce.storage")
T = TypeVar("T")


class DiskExecutor:
    """Runs disk operations in threads, one at a time.

    Attributes:
        parts: The parts that participants may still be writing from their own threads.
    """

    def __init__(self) -> None:
        self.parts: weakref.WeakSet[PartFolder] = weakref.WeakSet()
        self._disk = threading.Lock()
        self._running: set[asyncio.Task[Any]] = set()

    async def run(self, function: Callable[..., T], *arguments: Any) -> T:
        """Run `function` exclusively in a thread. It completes even if the caller is cancelled."""

        def one_at_a_time() -> T:
            with self._disk:
                return function(*arguments)

        return await self.beside(function.__name__, one_at_a_time)

    async def beside(self, name: str, function: Callable[[], T]) -> T:
        """Run a long operation like `run`, but concurrently with other disk work."""
        task = asyncio.create_task(to_daemon(function))
        task.set_name(name.strip("_"))
        self._running.add(task)
        task.add_done_callback(self._untrack_finished)
        return await asyncio.shield(task)

    async def end(self, others: Iterable[asyncio.Task[Any]], within_s: float) -> list[str]:
        """Drop the open parts, and wait up to `within_s` for all disk work and for `others`.

        Returns the names of the tasks that are still running. A thread that is writing a part gets
        an OSError at its next record (F6.10).
        """
        for part in list(self.parts):
            part.drop()
        writing: set[asyncio.Task[bool]] = set()
        for part in list(self.parts):
            if not part.idle(0):
                idle = asyncio.create_task(to_daemon(part.idle, within_s))
                idle.set_name(f"writing {part.path}")
                writing.add(idle)
        running: set[asyncio.Task[Any]] = {*self._running, *others, *writing}
        if not running:
            return []
        done, left = await asyncio.wait(running, timeout=within_s)
        left |= {task for task in writing & done if not task.result()}
        return sorted(task.get_name() for task in left)

    def _untrack_finished(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if not task.cancelled() and (error := task.exception()):
            log.debug("%r", error)  # The caller also gets the error, unless it was cancelled.
