"""Context variables that identify the run to which the executing code belongs."""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Coroutine
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Any

# The run's Scheduler, typed as Any because scheduler.py imports this module. It is set in the
# loop's first task, and inherited by the tasks and `asyncio.to_thread` threads that the loop
# starts. It is unset while quiesce's servers do their own work.
CURRENT: ContextVar[Any] = ContextVar("quiesce_current_run", default=None)
# Stops a loop's own HTTP clients from sending control messages. It has `may_be_control(url)`, and
# `check(request)`, which raises. Unlike CURRENT, it also applies in steps and after the run is
# over.
GUARD: ContextVar[Any] = ContextVar("quiesce_guard_of_loops", default=None)
# In a resource server, the RequestLog of the session whose request is being handled.
SESSION: ContextVar[Any] = ContextVar("quiesce_current_session", default=None)
# In a tool call or a recorded step, its ToolWork, which holds its calls to the model (U6).
TOOL_WORK: ContextVar[Any] = ContextVar("quiesce_tool_work", default=None)
# In a recorded step, the SeededGenerators of its run, and the name under which it uses them.
STEP_GENERATORS: ContextVar[Any] = ContextVar("quiesce_step_generators", default=None)
# In a recorded step, the Scheduler of its run.
STEP_OF: ContextVar[Any] = ContextVar("quiesce_step_of", default=None)
# In a recorded step, its call's number in the journal.
STEP_NUMBER: ContextVar[int] = ContextVar("quiesce_step_number", default=0)
# In the function of a recorded step, the object for that call.
STEP_CALL: ContextVar[Any] = ContextVar("quiesce_step_call", default=None)
# Whether this is a step that is not recorded, such as one in a plain thread.
IN_UNRECORDED_STEP = ContextVar("quiesce_in_unrecorded_step", default=False)
# Whether work that is submitted to a thread pool stays in that session. WebSocket handlers set it.
SESSION_IN_POOLS: ContextVar[bool] = ContextVar("quiesce_session_in_pools", default=False)
# In a resource server, the thread pool futures that the current call has submitted.
IN_POOLS: ContextVar[set[Future[Any]] | None] = ContextVar("quiesce_in_pools", default=None)
# The thread job on whose behalf an event loop task is running.
JOB: ContextVar[Any] = ContextVar("quiesce_current_job", default=None)
# The thread job that started this code. Unlike THIS_THREAD, it follows a coroutine that the job
# hands to another thread's event loop.
STARTING_JOB: ContextVar[Any] = ContextVar("quiesce_starting_job", default=None)
# The Subtask that has handed this code to an event loop, or whose thread runs that loop. In a task
# of a thread's own loop, it is that task.
SUBTASK: ContextVar[Any] = ContextVar("quiesce_subtask", default=None)
# The Scope of the agent's code. Unlike CURRENT, it also applies in steps.
SCOPE: ContextVar[Any] = ContextVar("quiesce_scope", default=None)
# Whether this is quiesce's own work on a call that blocking code waits for.
FOR_BLOCKING_CODE: ContextVar[bool] = ContextVar("quiesce_for_blocking_code", default=False)
# The event loops on whose thread a run is blocking, each with its BlockingWaits, outermost first.
BLOCKED: dict[Any, list[Any]] = {}
# Tasks that only wait. Their cancellation shows that the process has begun to cancel its runs.
LIFETIMES = weakref.WeakSet[asyncio.Task[Any]]()


def current_run() -> Any:
    """Return the current run's scheduler, or None outside a run or after the run is over."""
    scheduler = CURRENT.get()
    return None if scheduler is None or scheduler.over else scheduler


def calling_run() -> Any:
    """Return the scheduler of the run that the caller belongs to, even if that run is cancelled.

    An agent loop may catch its cancellation and keep calling tools. Those calls must still be
    attributed to the cancelled run, or they could change a restored tool session (R4).
    """
    scheduler = CURRENT.get()
    return scheduler if scheduler is not None and scheduler.cancelled else current_run()


def environment_call() -> Any:
    """Return the call of a checkpointed method that is executing here, if any."""
    call = STEP_CALL.get()
    return call if call is not None and call.is_environment and CURRENT.get() is None else None


class _ThreadState(threading.local):
    """Holds the job that the current thread is running."""

    job: Any = None


THIS_THREAD = _ThreadState()


def submit_to_loop[T](call: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop) -> Future[T]:
    """Start a worker thread's call on its run's loop. Raises RuntimeError if that has closed."""
    before = FOR_BLOCKING_CODE.set(True)
    try:
        future = asyncio.run_coroutine_threadsafe(call, loop)
    except RuntimeError:
        call.close()  # Python would otherwise warn that it was never awaited.
        raise
    finally:
        FOR_BLOCKING_CODE.reset(before)
    if (run := CURRENT.get()) is not None:
        run.jobs.note_wait_for_loop(future)
    return future
