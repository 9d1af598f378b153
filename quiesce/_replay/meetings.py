"""Notes when runs meet in memory after a crash, other than at a lock or a permit (H42).

No journal has the order in which runs touch what they share. Those that take turns at a semaphore
or a rate limiter pass no data that way, whereas any other wait may guard some.
"""

from __future__ import annotations

import asyncio
import sys
import traceback
from typing import Any

from msgspec import Struct

from quiesce._replay.context import CURRENT, STEP_OF

_PATCHES = f"{__package__}.patches"  # Every wait of a thread passes through an `acquire` there.


class Meetings(Struct, gc=False):
    """What has been seen of one run.

    Attributes:
        has_met: Whether it has polled, or a wake-up has passed between it and another run.
        slept_after: How many calls it had issued when it last slept, if that may have been a poll.
    """

    has_met: bool = False
    slept_after: int | None = None


def is_in_acquire(task: asyncio.Task[Any] | None = None) -> bool:
    """Return whether the caller or this suspended task takes a lock or a permit.

    Rate limiters use the same verb as locks do.
    """
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]
    awaited: Any = task and task.get_coro()
    while frame := getattr(awaited, "cr_frame", None):
        frames.append(frame)
        awaited = awaited.cr_await
    return any(
        "acquire" in frame.f_code.co_name and frame.f_globals.get("__package__") != _PATCHES
        for frame in frames
    )


def note_wait(wait: Any) -> Any:
    """Note on a new future or waiter's lock whether it is for a permit, and return its run."""
    run = CURRENT.get() or STEP_OF.get()
    if run is not None and run.has_absent_peers:
        wait.quiesce_is_permit = is_in_acquire()
    return run


def note_wake_up(wait: Any, waiter: Any) -> None:
    """Note that the caller ends this wait of the run `waiter`."""
    waker = CURRENT.get() or STEP_OF.get()
    if waiter is None or waker is None or waker is waiter or not waiter.has_absent_peers:
        return
    if not getattr(wait, "quiesce_is_permit", False):
        waiter.meetings.has_met = waker.meetings.has_met = True
