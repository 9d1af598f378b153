"""Notes in their journals when runs meet in memory, other than at a lock or a semaphore.

No journal has the order in which runs touch what they share. Those that take turns at a lock pass
no data that way, whereas any other wait may guard some. A wake-up of a background task, such as a
library's logging worker, counts only once it has had an effect on which a run may depend.
"""

from __future__ import annotations

import sys
import traceback
from typing import Any
from weakref import WeakSet

from msgspec import Struct

from quiesce.replay import subtasks
from quiesce.replay.context import CURRENT, STEP_OF
from quiesce.replay.subtasks import Subtask
from quiesce.storage.journal.unrecorded import MEETING, Unrecorded

HAS_MET = Unrecorded(MEETING, "meets other rollouts in memory")
_NETWORK_MODULES = ("httpcore.", "httpcore2.", "aiohttp.", "urllib3.", "asyncio.selector_events")
_WAKING_PACKAGES = ("quiesce", "asyncio", "anyio", "threading", "queue")


class Meetings(Struct, gc=False):
    """What may yet show that one run has met others.

    Attributes:
        slept_after: How many calls it had issued when it last slept, if that may have been a poll.
        woken: Its background tasks that other runs have woken, each with those runs.
    """

    slept_after: int | None = None
    woken: dict[Subtask, WeakSet[Any]] | None = None


def note_meeting(*runs: Any) -> None:
    for run in runs:
        if not run.over:
            run.journal.note_unrecorded(HAS_MET)


def note_callback(waiter: Any, callback: Any, future: Any) -> None:
    """Note that the caller completes a future, for which the run `waiter` has this callback."""
    if hasattr(future, "quiesce_is_permit"):
        return
    woken = getattr(getattr(callback, "__self__", None), "subtask", None)
    if woken is None and (ended := getattr(future, "subtask", None)) is not None:
        woken = ended.waiter or ended  # `gather` and `wait_for` wait through callbacks.
    note_wake_up(waiter, woken)


def note_wake_up(waiter: Any, woken: Subtask | None = None) -> None:
    """Note that the caller ends a wait of the run `waiter`, in the subtask `woken` if known."""
    waker = CURRENT.get() or STEP_OF.get()
    if waiter is None or waker is None or waiter.over:
        return
    # A background task passes on the wake-ups that it has received.
    peers = {waker, *(_wakers_of(waker, subtasks.current()) or ())} - {waiter}
    if not peers or _is_woken_by_network():
        return
    if woken is None or not _is_detached(woken):
        note_meeting(waiter, *peers)
    elif (wakers := _wakers_of(waiter, woken)) is not None:
        wakers.update(peers)
    else:
        waiter.meetings.woken = (waiter.meetings.woken or {}) | {woken: WeakSet(peers)}


def review(run: Any) -> None:
    """Count the wake-ups of background tasks that have since made a call, or been waited for."""
    for woken, wakers in (run.meetings.woken or {}).items():
        if not _is_detached(woken):
            note_meeting(run, *wakers)


def _is_woken_by_network() -> bool:
    """Return whether the caller only hands on a pooled connection, or what has arrived on one.

    A connection receives in the context of the run that has opened it, whichever uses it now.
    """
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(_NETWORK_MODULES):
            return True
        # A blocking call may run the event loop, whose callbacks are not part of that call.
        if module == "asyncio.events" or module.partition(".")[0] not in _WAKING_PACKAGES:
            break
    return False


def _wakers_of(run: Any, subtask: Subtask | None) -> WeakSet[Any] | None:
    """Return the runs that have woken this background task, or one that has started it."""
    if run.meetings.woken and subtask is not None:
        for each in subtask.lineage():
            if each in run.meetings.woken:
                return run.meetings.woken[each]  # type: ignore[no-any-return]
    return None


def _is_detached(subtask: Subtask) -> bool:
    """Return whether it is, or works for, a task that has made no call and that nothing awaits."""
    for each in subtask.lineage():
        if each.has_called or each.waiter is not None:
            return False
        if each.is_background:
            return True
    return False
