"""Which run the code that executes now belongs to: every part of it finds that out here."""

from __future__ import annotations

import threading
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Any

# The run's Scheduler (scheduler.py imports this). Set in the context of a loop's first task: what
# that starts inherits it, also in a thread that was started by `asyncio.to_thread`. The work of our
# own servers runs without it.
CURRENT: ContextVar[Any] = ContextVar("quiesce_current_run", default=None)
# What no code of a loop may send, over HTTP clients of its own: `may_be_control(url)`, and `check`,
# which raises. Unlike CURRENT it is there in steps, too, and when the run is over.
GUARD: ContextVar[Any] = ContextVar("quiesce_guard_of_loops", default=None)
# Of a resource server: the RequestLog of the session whose request is handled.
SESSION: ContextVar[Any] = ContextVar("quiesce_current_session", default=None)
# Of a resource server: the work in thread pools that the call which is handled has begun.
IN_POOLS: ContextVar[set[Future[Any]] | None] = ContextVar("quiesce_in_pools", default=None)
# The thread job on behalf of which a task of the event loop runs.
JOB: ContextVar[Any] = ContextVar("quiesce_current_job", default=None)


def current_run() -> Any:
    """The scheduler of the run that the code here belongs to. None outside of runs, and once the
    run is over."""
    scheduler = CURRENT.get()
    return None if scheduler is None or scheduler.over else scheduler


def calling_run() -> Any:
    """As `current_run`, but a cancelled run still counts. Its code may swallow the cancellation,
    and must not then reach a restored session as an unknown caller (R4)."""
    scheduler = CURRENT.get()
    return scheduler if scheduler is not None and scheduler.cancelled else current_run()


class _Here(threading.local):
    """job: what this thread works on."""

    job: Any = None


HERE = _Here()
