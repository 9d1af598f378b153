"""Keeps a test's event loop from starting work while it closes."""

from __future__ import annotations

import asyncio
import asyncio.runners
import functools

from quiesce.checks.virtual_time import VirtualTimeLoop


@functools.cache
def stop_timers_before_loops_close() -> None:
    """Make `asyncio.Runner` cancel the timers that are left, after it has cancelled the tasks.

    Its loop then still runs until its threads have ended. On a busy machine a timer can start a
    task in that time, whose warnings would fail whichever test next collects garbage.
    """
    cancel_tasks = asyncio.runners._cancel_all_tasks

    def cancel_tasks_and_timers(loop: asyncio.AbstractEventLoop) -> None:
        cancel_tasks(loop)
        if isinstance(loop, asyncio.BaseEventLoop) and not isinstance(loop, VirtualTimeLoop):
            # The cancellations may have left callbacks, and timers may have fired meanwhile.
            loop.run_until_complete(asyncio.sleep(0))
            for work in (*asyncio.all_tasks(loop), *loop._scheduled):
                work.cancel()

    asyncio.runners._cancel_all_tasks = cancel_tasks_and_timers
