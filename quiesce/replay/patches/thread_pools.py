"""Attributes the work that a run submits to thread pools to that run.

This covers anyio's pool (pydantic-ai's tools) and frameworks' own pools (langgraph's blocking
`invoke`). In a resource server it also tracks the work that each call submits, because that work
continues when the call is cancelled.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any

import anyio.to_thread

from quiesce.replay.alarms import in_callers_scope
from quiesce.replay.context import (
    CURRENT,
    GUARD,
    IN_POOLS,
    SESSION_IN_POOLS,
    STEP_CALL,
    STEP_GENERATORS,
    STEP_OF,
    TOOL_WORK,
    calling_run,
)
from quiesce.replay.patches import anyio_pool
from quiesce.replay.patches.plain_threads import as_helper
from quiesce.replay.patches.replacing import replace


def install() -> None:
    """Patch `ThreadPoolExecutor` and anyio's thread pool. Safe to repeat."""
    replace((ThreadPoolExecutor, "submit", _submit), (anyio.to_thread, "run_sync", _run_sync))


def _submit(real: Any) -> Any:
    """Wrap `ThreadPoolExecutor.submit` so that the work is attributed to its caller."""

    def submit(self: ThreadPoolExecutor, fn: Any, /, *args: Any, **kwargs: Any) -> Any:
        if SESSION_IN_POOLS.get():
            fn = partial(copy_context().run, fn)
        else:
            for variable in (STEP_CALL, STEP_GENERATORS, STEP_OF, TOOL_WORK):
                if (value := variable.get()) is not None:
                    fn = partial(_with_value, variable, value, fn)
        work = real(self, in_callers_scope(_as_job_of_run(fn)), *args, **kwargs)
        if (run := STEP_OF.get()) is not None:
            run.jobs.add_work_of_step(work)
        if (in_pools := IN_POOLS.get()) is not None:
            in_pools.add(work)
            work.add_done_callback(in_pools.discard)
        return work

    return submit


def _with_value(
    variable: ContextVar[Any], value: Any, work: Any, /, *args: Any, **kwargs: Any
) -> Any:
    """Call `work` with one of the caller's variables, but in the context of the pool's thread."""
    before = variable.set(value)
    try:
        return work(*args, **kwargs)
    finally:
        variable.reset(before)


def _run_sync(real: Any) -> Any:
    """Wrap `anyio.to_thread.run_sync` so that the work is attributed to the calling run."""

    async def run_sync(func: Any, *args: Any, **options: Any) -> Any:
        anyio_pool.install()
        return await real(in_callers_scope(_as_job_of_run(func)), *args, **options)

    return run_sync


def _as_job_of_run(work: Any) -> Any:
    """Wrap `work` as a job of the calling run, even if its thread does not inherit the context."""
    scheduler = calling_run()
    if scheduler is None:
        return as_helper(work)
    job, guard = scheduler.jobs.adopt(work), GUARD.get()

    def in_run_context(*args: Any, **kwargs: Any) -> Any:
        """Call the job with the submitting run set as this thread's current run."""
        before, unguarded = CURRENT.set(scheduler), GUARD.set(guard)
        try:
            return job(*args, **kwargs)
        finally:
            CURRENT.reset(before)
            GUARD.reset(unguarded)

    return in_run_context
