"""Tracks whose code each thread executes, and keeps its exits from ending the process."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextvars import ContextVar
from typing import Any

from quiesce.replay.context import SCOPE


class _Executing(threading.local):
    watch: Any = None


_EXECUTING = _Executing()
# In a tool's process, the current call. It has a `watch`, as the scope of an agent's code does.
TOOL_CALL: ContextVar[Any] = ContextVar("quiesce_tool_call", default=None)


def current_watch() -> Any:
    """Return the `RunWatch` of the run that the caller belongs to, if it has one."""
    scope = SCOPE.get()
    return _EXECUTING.watch if scope is None else scope.watch


def switch_to(watch: Any) -> Any:
    """Note that this thread now executes the code of this run, or of none. Return the last one."""
    before = _EXECUTING.watch
    if watch is not before:
        _EXECUTING.watch = watch
        if before is not None:
            before.leave()
        if watch is not None:
            watch.enter()
    return before


@contextlib.contextmanager
def code_of(watch: Any) -> Iterator[None]:
    """Attribute a block without `await` to this run, or to none."""
    before = switch_to(watch)
    try:
        yield
    finally:
        switch_to(before)


def in_tool_call(work: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap work for another thread, so that it is attributed to the current tool call, if any."""
    call = TOOL_CALL.get()
    return work if call is None else code_of(call.watch)(work)


def follow_callbacks(real: Any) -> Any:
    """Wrap `asyncio.Handle._run`, so that each callback is attributed to its run."""

    def run(handle: Any) -> None:
        context = handle._context
        scope = context.get(SCOPE) or context.get(TOOL_CALL)
        before = _EXECUTING.watch if scope is None else switch_to(scope.watch)
        try:
            real(handle)
        except (SystemExit, KeyboardInterrupt) as error:  # asyncio lets only these end its loop.
            if scope is None or not hasattr(handle._loop, "is_this_thread"):
                raise
            _contain_exit(handle, error)
        finally:
            if _EXECUTING.watch is not before:
                switch_to(before)

    return run


def _contain_exit(handle: Any, error: BaseException) -> None:
    """Leave an exit to the code that awaits its task. If there is none, fail its rollout."""
    task = getattr(handle._callback, "__self__", None)
    subtask = getattr(task, "subtask", None)
    if isinstance(task, asyncio.Task) and not (subtask and subtask.is_background):
        return
    if (scope := handle._context.get(SCOPE)) is not None:
        scope.fail(f"A task or callback of the agent raised {error!r}.")


@contextlib.asynccontextmanager
async def enforcing(limit: asyncio.Timeout, limit_s: float | None) -> AsyncIterator[None]:
    """Have the rollout's time limit enforced even if the block does not let itself be cancelled."""
    watch = current_watch()
    if watch is None or limit_s is None:
        yield
        return
    watch.begin_limit(limit, limit_s)
    try:
        yield
    finally:
        watch.end_limit()
        # A cancellation that has ended a blocking call is still pending, and belongs to the limit.
        if limit.expired() and limit._task._must_cancel:  # type: ignore[attr-defined]
            await asyncio.sleep(0)
    if watch.was_interrupted:  # Its result may come from a grader that the watchdog has cut short.
        raise TimeoutError
