"""Lets each task of a thread's own event loop name itself in its context.

The tasks that it starts get a copy of that context, and so know their parent.
"""

from __future__ import annotations

import asyncio
from typing import Any

from quiesce.replay import subtasks
from quiesce.replay.context import SUBTASK
from quiesce.replay.event_loop import RunAwareMixin


def follow_tasks(real: Any) -> Any:
    """Wrap `asyncio.Handle._run`."""

    def run(handle: Any) -> None:
        if not isinstance(handle._loop, RunAwareMixin):
            task = getattr(handle._callback, "__self__", None)
            if isinstance(task, asyncio.Task):
                handle._context.run(_enter, task)
        real(handle)

    return run


def _enter(task: Any) -> None:
    subtask = subtasks.of_threads_task(task)
    if subtask is not SUBTASK.get():
        SUBTASK.set(subtask)
    if subtask is not None and task._callbacks:
        subtask.is_awaited = True
