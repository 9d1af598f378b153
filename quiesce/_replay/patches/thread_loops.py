"""Notes who starts the tasks of a thread's own event loop, and whose time limits expire (W77).

Each task names itself in its context, of which its timers, callbacks and children get a copy.
"""

from __future__ import annotations

import asyncio
from typing import Any

from quiesce._replay import subtasks
from quiesce._replay.context import SUBTASK
from quiesce._replay.event_loop import END_OF_SLEEP, RunAwareMixin
from quiesce._replay.run_clock import TIME_LIMITS
from quiesce._replay.subtasks import Subtask


def follow_callbacks(real: Any) -> Any:
    """Wrap `asyncio.Handle._run`."""

    def run(handle: Any) -> None:
        if isinstance(handle._loop, RunAwareMixin):
            real(handle)
            return
        task: Any = getattr(handle._callback, "__self__", None)
        context = handle._context
        subtask = None
        if isinstance(task, asyncio.Task) and not isinstance(handle, asyncio.TimerHandle):
            subtask = context.run(_enter, task)
        elif (setter := context.get(SUBTASK)) is not None:
            _note_callback(handle, setter)
        real(handle)
        if subtask is not None and subtask.polls and not _is_asleep(task):
            subtask.stop_polling(subtasks.now())

    return run


def _enter(task: asyncio.Task[Any]) -> Subtask | None:
    subtask = subtasks.of_threads_task(task)
    if subtask is not SUBTASK.get():
        SUBTASK.set(subtask)
    return subtask


def _note_callback(handle: Any, setter: Subtask) -> None:
    if handle._callback is END_OF_SLEEP:
        setter.polls += 1
    elif _ends_wait_in_vain(handle):
        setter.timed_out_at = subtasks.now()
        task: Any
        for task in asyncio.all_tasks():
            waiters = (context.get(SUBTASK) for _, context in task._callbacks or ())
            if hasattr(task, "subtask") and setter in waiters:
                task.subtask.waiter = setter


def _ends_wait_in_vain(handle: Any) -> bool:
    """Return whether this callback is that of a time limit, or of a cancelled `shield`."""
    name = getattr(handle._callback, "__name__", "")
    if isinstance(handle, asyncio.TimerHandle):
        return name in TIME_LIMITS
    return name == "_outer_done_callback" and handle._args[0].cancelled()


def _is_asleep(task: Any) -> bool:
    sleeps = (timer for timer in task.get_loop()._scheduled if timer._callback is END_OF_SLEEP)
    return any(timer._args[0] is task._fut_waiter for timer in sleeps)
