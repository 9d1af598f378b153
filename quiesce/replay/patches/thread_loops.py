"""Notes which tasks a timer wakes, and who starts those of a thread's own event loop.

There each task names itself in its context, of which its timers, callbacks and children get a copy.
"""

from __future__ import annotations

import asyncio
from typing import Any

from quiesce.replay import subtasks
from quiesce.replay.context import CURRENT, STEP_OF, SUBTASK
from quiesce.replay.event_loop import RunAwareMixin, is_waiting_callback
from quiesce.replay.run_clock import END_OF_SLEEP, TIME_LIMITS
from quiesce.replay.subtasks import Subtask


def follow_callbacks(real: Any) -> Any:
    """Wrap `asyncio.Handle._run`."""

    def run(handle: Any) -> None:
        is_threads_loop = not isinstance(handle._loop, RunAwareMixin)
        context = handle._context
        setter = context.get(SUBTASK) if is_threads_loop else getattr(handle, "setter", None)
        if is_threads_loop and setter is not None and _ends_wait_in_vain(handle):
            context.run(setter.note_timeout)
        if isinstance(handle, asyncio.TimerHandle):
            if (scheduler := context.get(CURRENT)) is not None:
                scheduler.subtasks.timer_at = subtasks.now()
                if (is_limit := _ends_wait_in_vain(handle)) or _ends_sleep(handle):
                    scheduler.subtasks.note_wait_expired(setter, is_limit=is_limit)
            elif context.get(STEP_OF) is not None:
                context.run(subtasks.note_timer_of_step, is_limit=_ends_wait_in_vain(handle))
            if scheduler is None and (setter is None or context.get(STEP_OF) is not None):
                real(handle)
            else:
                _run_timer(real, handle, setter)
            return
        task: Any = getattr(handle._callback, "__self__", None)
        subtask = None
        if isinstance(task, asyncio.Task):
            subtask = (
                context.run(_enter, task) if is_threads_loop else getattr(task, "subtask", None)
            )
        if subtask is None or subtask.parent is None:
            real(handle)
            return
        foreign = [each for each in _scheduled_by(real, handle) if _is_foreign(each, subtask)]
        if (foreign or task.done()) and not task.cancelling():
            subtask.note_action()
        if subtask.unpassed and _may_pass_item(task, foreign):
            for users in subtask.unpassed:
                subtask.parent.add_inbox(users)
            subtask.unpassed = ()

    return run


def _may_pass_item(task: Any, callbacks: list[Any]) -> bool:
    """Return whether a task has returned a value, or has ended a wait with these callbacks."""
    if task._result is not None:
        return True
    return any(_woken_by(each) or is_waiting_callback(each) for each in callbacks)


def _run_timer(real: Any, handle: Any, setter: Subtask | None) -> None:
    """Run a timer, and note whom it wakes. A shared rate limiter sets timers for other tasks."""
    is_own_wait = _ends_sleep(handle) or _ends_wait_in_vain(handle)
    for callback in _scheduled_by(real, handle):
        if (woken := _woken_by(callback) or setter) is not None:
            woken.note_timer()
            if not is_own_wait:  # The timer's callback has acted, as by cancelling a task.
                woken.note_action()


def _scheduled_by(real: Any, handle: Any) -> list[Any]:
    """Run a handle, and return the callbacks of its run that it has made ready."""
    ready = getattr(handle._loop, "_ready", ())
    run = handle._context.get(CURRENT)
    before = len(ready)
    real(handle)
    added = (ready[at] for at in range(before, len(ready)))
    return [each._callback for each in added if each._context.get(CURRENT) is run]


def _woken_by(callback: Any) -> Subtask | None:
    task = getattr(callback, "__self__", None)
    return getattr(task, "subtask", None) if isinstance(task, asyncio.Task) else None


def _is_foreign(callback: Any, subtask: Subtask) -> bool:
    """Return whether a callback does anything but start a task, or resume one within `subtask`."""
    if (woken := _woken_by(callback)) is not None:
        return subtask not in woken.lineage()
    return not isinstance(getattr(callback, "__self__", None), asyncio.Task)


def _enter(task: Any) -> Subtask | None:
    subtask = subtasks.of_threads_task(task)
    if subtask is not SUBTASK.get():
        SUBTASK.set(subtask)
    if subtask is not None and (task._callbacks or subtask.had_callbacks):
        # It has lost a race if nothing waits for it any more.
        subtask.had_callbacks = True
        subtask.is_unread = bool(subtask.turns) and not task._callbacks
    return subtask


def _ends_sleep(handle: Any) -> bool:
    return handle._callback is END_OF_SLEEP


def _ends_wait_in_vain(handle: Any) -> bool:
    """Return whether this callback is that of a time limit, or of a cancelled `shield`."""
    name = getattr(handle._callback, "__name__", "")
    if isinstance(handle, asyncio.TimerHandle):
        return name in TIME_LIMITS
    return name == "_outer_done_callback" and handle._args[0].cancelled()
