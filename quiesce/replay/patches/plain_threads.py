"""Follows a run's work into plain threads and other processes, for `callers`."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import re
import subprocess
import threading
from collections.abc import Callable, Hashable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextvars import Context
from multiprocessing.pool import Pool, ThreadPool
from multiprocessing.process import BaseProcess
from typing import Any

import httpx

from quiesce.replay import callers, executing
from quiesce.replay.callers import HELPER, Caller, Helper
from quiesce.replay.context import CURRENT, SCOPE, SUBTASK, THIS_THREAD
from quiesce.replay.patches.attribution import acting_run, is_in_step
from quiesce.replay.patches.replacing import replace
from quiesce.replay.patches.thread_loops import follow_tasks
from quiesce.replay.thread_jobs import ThreadJob
from quiesce.util import portable

# The threads of these modules serve every run. Their items of work are followed instead.
_POOL_MODULES = ("concurrent.futures.", "multiprocessing.", "anyio._backends.", "asyncio.unix_")
_URL = re.compile(r"https?://[^\s'\"\\]+")


@functools.cache
def install() -> None:
    """Patch the ways in which work passes to threads and processes."""
    replace((threading.Thread, "start", _start), (asyncio.Handle, "_run", follow_tasks))
    replace((Pool, "apply_async", _apply_async), (Pool, "_guarded_task_generation", _pool_tasks))
    replace((ProcessPoolExecutor, "submit", _submit), (subprocess.Popen, "__init__", _popen))
    replace((BaseProcess, "start", _start_process), mark="counts_as_work")
    os.register_at_fork(before=callers.note_use_of_process)


# -- threads ---------------------------------------------------------------------------------------


def _origin() -> tuple[Caller | None, ThreadJob | None]:
    """Return the caller and its job, which new work inherits."""
    caller = callers.current_caller()
    if caller is not None and CURRENT.get() is not None:
        caller.scope = SCOPE.get() or caller.scope
    return caller, THIS_THREAD.job


def _new_helper(work: Any, caller: Caller | None, parent: ThreadJob | None) -> Helper:
    run = None if caller is None else caller.run()
    if run is None or run.over:
        return Helper(caller)
    return Helper(caller, run.jobs.new_background(work, parent))


def _run_as(helper: Helper, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    before = HELPER.set(helper)
    job_before = THIS_THREAD.job
    THIS_THREAD.job = helper.job
    if helper.job is not None:
        helper.job.note_thread()
    subtask_before = SUBTASK.set(helper.subtask)
    try:
        return work(*args, **kwargs)
    finally:
        if helper.subtask is not None:
            helper.subtask.has_ended = True
        SUBTASK.reset(subtask_before)
        THIS_THREAD.job = job_before
        HELPER.reset(before)
        run = None if helper.caller is None else helper.caller.run()
        if helper.job is not None and run is not None and not run.over:
            run.jobs.finish(helper.job)


def as_helper(work: Any, origin: Any = None) -> Any:
    """Wrap one item of a pool's work, so that its calls count as those of its submitter."""
    origin = origin or _origin()
    if not any(origin):
        return work
    helper = _new_helper(work, *origin)
    if helper.subtask is not None:
        helper.subtask.kind = "job"
    return functools.partial(_run_as, helper, work)


def _is_of_pool(target: Any) -> bool:
    return str(getattr(target, "__module__", "")).startswith(_POOL_MODULES)


def _start(real: Any) -> Any:
    def start(self: Any) -> None:
        work = getattr(self, "_target", None) or type(self)
        is_pool = _is_of_pool(work)
        origin = _origin()
        if is_pool or not any(origin) or not self._initialized or self.ident is not None:
            real(self)
            return
        helper = self._quiesce_helper = _new_helper(work, *origin)
        if isinstance(context := getattr(work, "__self__", None), Context):
            with contextlib.suppress(RuntimeError):  # Another thread has entered the context.
                context.run(HELPER.set, helper)
        run = self.run
        watch = executing.current_watch()

        def run_as_helper() -> None:
            del self.run  # The thread would otherwise refer to itself.
            with executing.code_of(watch):
                _run_as(helper, run)

        self.run = run_as_helper
        real(self)

    return start


def note_join(thread: threading.Thread) -> None:
    """Note that a thread is not shared, if it is its starter that waits for its end."""
    helper = getattr(thread, "_quiesce_helper", None)
    if helper is not None and helper.subtask and helper.caller is callers.current_caller():
        helper.subtask.is_awaited = True


# -- pools and processes ---------------------------------------------------------------------------


def _apply_async(real: Any) -> Any:
    def apply_async(self: Pool, func: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(self, ThreadPool):
            return real(self, as_helper(func), *args, **kwargs)
        callers.note_use_of_process()
        result = real(self, func, *args, **kwargs)
        _note_background_work(result, result.ready)
        return result

    return apply_async


def _pool_tasks(real: Any) -> Any:
    """Wrap the method behind every `map`. The submitter calls it, and the pool iterates."""

    def tasks(self: Pool, *args: Any) -> Iterator[Any]:
        items: Iterator[Any] = real(self, *args)
        if not isinstance(self, ThreadPool):
            # The pool forgets the result of a `map` once that is complete.
            pending = self._cache  # type: ignore[attr-defined]
            number = args[0]
            _note_background_work(object(), lambda: number not in pending)
            callers.note_use_of_process()
            return items
        origin = _origin()
        return ((job, index, as_helper(work, origin), *rest) for job, index, work, *rest in items)

    return tasks


def _submit(real: Any) -> Any:
    def submit(self: ProcessPoolExecutor, /, *args: Any, **kwargs: Any) -> Any:
        callers.note_use_of_process()
        future = real(self, *args, **kwargs)
        _note_background_work(future, future.done)
        return future

    return submit


def _start_process(real: Any) -> Any:
    def start(self: BaseProcess) -> None:
        is_pool = _is_of_pool(vars(self).get("_target"))
        real(self)
        if not is_pool:
            _note_process(self.pid)

    return start


def _note_process(pid: Any) -> None:
    # A reference to the process would keep its pipes open after the agent has dropped it.
    _note_background_work(pid, functools.partial(portable.has_exited, pid))


def _note_background_work(key: Hashable, has_ended: Callable[[], bool]) -> None:
    if (run := acting_run()) is not None:
        (run.processes_of_steps if is_in_step() else run.processes).add(key, has_ended)


def _popen(real: Any) -> Any:
    """Wrap `Popen` to note a run's processes, and command lines that name a sampling route."""

    def init(self: Any, args: Any, *others: Any, **options: Any) -> None:
        caller = callers.current_caller()
        for url in _URL.findall(str(args)):
            with contextlib.suppress(httpx.InvalidURL, ValueError):
                if caller is not None and callers.is_generation(caller, httpx.URL(url)):
                    callers.blame([caller], callers.CHILD_PROCESS)
        real(self, args, *others, **options)
        _note_process(self.pid)

    return init
