"""Follows a run's work into plain threads, queues and other processes, for `callers`."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import functools
import gc
import os
import queue
import re
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable, Hashable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from contextvars import Context
from multiprocessing.pool import Pool, ThreadPool
from multiprocessing.process import BaseProcess
from types import SimpleNamespace
from typing import Any

import httpx

from quiesce.replay import callers, executing, subtasks
from quiesce.replay.callers import HELPER, STEP, Caller, Helper, QueueUsers
from quiesce.replay.context import CURRENT, SCOPE, SUBTASK, THIS_THREAD
from quiesce.replay.own_work import waiting
from quiesce.replay.patches.attribution import acting_run, is_in_step
from quiesce.replay.patches.replacing import replace
from quiesce.replay.patches.thread_loops import follow_callbacks
from quiesce.replay.subtasks import Subtask
from quiesce.replay.thread_jobs import ThreadJob
from quiesce.util import portable

# The threads of these modules serve every run. Their items of work are followed instead.
_POOL_MODULES = ("concurrent.futures.", "multiprocessing.", "anyio._backends.", "asyncio.unix_")
_USERS = weakref.WeakKeyDictionary[Any, QueueUsers]()  # by queue
_GETTERS = weakref.WeakKeyDictionary[Any, list[Any]]()  # the waits at each `SimpleQueue`
_SIGNALS = weakref.WeakKeyDictionary[Any, None]()  # the semaphores that began without a permit
_URL = re.compile(r"https?://[^\s'\"\\]+")


@functools.cache
def install() -> None:
    """Patch the ways in which work and results pass between threads or to processes."""
    replace((threading.Thread, "start", _start), (threading.Thread, "is_alive", _is_alive))
    replace((asyncio.Handle, "_run", follow_callbacks))
    # These two also reach a worker that is already waiting in `get`.
    for kind in (queue.Queue, queue.PriorityQueue):
        replace((kind, "_put", _put), (kind, "_get", _get))
    _patch_simple_queue()
    replace((asyncio.Queue, "put_nowait", _put_async), (asyncio.Queue, "get_nowait", _get_async))
    replace((Future, "result", _result))
    replace((Future, "__init__", _note_creator), (Future, "set_result", _note_result))
    replace((threading.Event, "__init__", _note_creator), (threading.Event, "set", _note_result))
    for semaphore in (asyncio.Semaphore, threading.Semaphore):
        replace((semaphore, "__init__", _note_signal))
    replace((Pool, "apply_async", _apply_async), (Pool, "_guarded_task_generation", _pool_tasks))
    replace((ProcessPoolExecutor, "submit", _submit), (subprocess.Popen, "__init__", _popen))
    replace((BaseProcess, "start", _start_process), mark="counts_as_work")
    os.register_at_fork(before=callers.note_use_of_process)


# -- threads ---------------------------------------------------------------------------------------


def _origin() -> tuple[Caller | None, ThreadJob | None, Helper | None]:
    """Return the caller, its job, and its helper if that is shared. New work inherits them."""
    helper = callers.current_helper()
    shared = helper if helper is not None and helper.is_shared else None
    caller = callers.current_caller()
    if caller is not None and CURRENT.get() is not None:
        caller.scope = SCOPE.get() or caller.scope
    return caller, THIS_THREAD.job, shared


def _new_helper(
    work: Any, caller: Caller | None, parent: ThreadJob | None, shared: Helper | None
) -> Helper:
    if shared is not None:
        return Helper(shared.caller, inboxes=shared.inboxes.copy(), is_known_shared=True)
    run = None if caller is None else caller.run()
    if run is None or run.over:
        return Helper(caller)
    return Helper(caller, run.jobs.new_background(work, parent))


def _run_as(helper: Helper, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    helpers = {} if helper.caller is None else helper.caller.helpers
    helpers[helper] = None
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
            helper.subtask.note_end()
        SUBTASK.reset(subtask_before)
        THIS_THREAD.job = job_before
        HELPER.reset(before)
        helpers.pop(helper, None)
        run = None if helper.caller is None else helper.caller.run()
        if helper.job is not None and run is not None and not run.over:
            run.jobs.finish(helper.job)


def as_helper(work: Any, origin: Any = None) -> Any:
    """Wrap one item of a pool's work, so that its calls count as those of its submitter."""
    origin = origin or _origin()
    if not any(origin):
        return work
    helper = _new_helper(work, *origin)
    helper.is_private = True
    if helper.subtask is not None:
        helper.subtask.kind = "job"
    item: Any = functools.partial(_run_as, helper, work)
    item.quiesce_subtask = helper.subtask
    return item


def subtask_of(work: Any) -> Subtask | None:
    """Return the subtask behind a thread, an item of a pool's work, or that item's future."""
    subtask = getattr(work, "quiesce_subtask", None)
    return subtask if isinstance(subtask, Subtask) else None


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
        self.quiesce_subtask = helper.subtask
        if helper.subtask is not None:
            helper.subtask.needs_taker = True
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
    if helper is not None and helper.caller is callers.current_caller():
        helper.is_private = True
        if helper.subtask is not None:
            helper.subtask.note_wait()


def _is_alive(real: Any) -> Any:
    def is_alive(self: threading.Thread) -> bool:
        alive: bool = real(self)
        if (subtask := subtask_of(self)) is not None and subtasks.current() is not None:
            if alive:
                subtask.note_wait_in_vain()
            else:
                subtask.note_result_taken()
        return alive

    return is_alive


def _result(real: Any) -> Any:
    def result(self: Future[Any], timeout: float | None = None) -> Any:
        if (subtask := subtask_of(self)) is not None:
            subtask.note_wait()
            subtask.note_result_taken()
        try:
            return real(self, timeout)
        finally:
            if self.done():
                subtasks.note_receiving(self)
            elif subtask is not None:
                subtask.is_cut_off = True
            del self  # The traceback of its exception would otherwise lead back to it.

    return result


# -- work and results that pass between threads ----------------------------------------------------


def _add_user(users: QueueUsers, role: set[Caller], caller: Caller | None) -> None:
    """Remember that a live run or a step uses a queue."""
    if caller is None or not (caller is STEP or caller.run() in callers.LIVE):
        return
    role.add(caller)
    if caller is not STEP:
        caller.queues[users] = None


def _put(real: Any) -> Any:
    def put(self: Any, *args: Any, **options: Any) -> Any:
        _note_put(self)
        if isinstance(self, queue.Queue):
            _note_item(self, vars(self.not_empty)["_waiters"], args)
        else:
            _note_item(self, _GETTERS.get(self), args[:1])
        return real(self, *args, **options)

    return put


def _note_item(channel: Any, waits: Any, item: Any) -> None:
    """Note an answer to those that wait at a queue, unless the caller returns a pool's item."""
    users = _USERS.get(channel) if waits else None
    if waits and (users is None or callers.current_caller() not in users.takers):
        # What a background task waits for is a request, as to a shared grader.
        others = [it for it in tuple(waits) if not getattr(it, "quiesce_in_background", False)]
        subtasks.note_answer(others, item)


def waits_at_shared_queue(run: Any) -> bool:
    """Return whether a run waits at a queue from which another live run has taken an item."""
    for reference in _USERS.keyrefs():
        channel = reference()
        if channel is not None and _USERS[channel].takers - {callers.LIVE.get(run)}:
            is_blocking = isinstance(channel, queue.Queue)
            owner, name = (channel.not_empty, "_waiters") if is_blocking else (channel, "_getters")
            waits = tuple(getattr(owner, name, ()))
            if any(getattr(wait, "quiesce_receiver", None) is run.subtasks for wait in waits):
                return True
    return False


def _note_signal(real: Any) -> Any:
    def init(self: Any, value: int = 1) -> None:
        real(self, value)
        if not value:
            _SIGNALS[self] = None

    return init


def waiting_for_signals() -> set[Any]:
    """Return the `Subtasks` of the runs at a semaphore that only another's `release` can open."""
    signals = (reference() for reference in _SIGNALS.keyrefs())
    queues = (getattr(getattr(each, "_cond", each), "_waiters", None) or () for each in signals)
    return {getattr(wait, "quiesce_receiver", None) for waits in queues for wait in tuple(waits)}


def _note_put(channel: Any) -> None:
    caller = callers.current_caller()
    helper = callers.current_helper()
    if caller is None and helper is None:
        return
    subtasks.note_sending(channel)
    users = _USERS.setdefault(channel, QueueUsers())
    users.note_put()
    if helper is None:
        _add_user(users, users.givers, caller)
    elif users in helper.inboxes or caller in users.takers:
        _add_user(users, users.takers, caller)
    else:
        helper.outboxes.add(users)
        users.sender = helper
        if helper.inboxes and helper.is_shared:
            users.sources = tuple(helper.inboxes)
        else:
            _add_user(users, users.givers, caller)


def _get(real: Any) -> Any:
    def take(self: Any, *args: Any, **options: Any) -> Any:
        is_watched = isinstance(self, queue.SimpleQueue) and CURRENT.get() is not None
        if is_watched:
            subtasks.note_receiver(wait := SimpleNamespace(quiesce_only_marks=True))
            _GETTERS.setdefault(self, []).append(wait)
        has_limit = options.get("timeout", args[1] if len(args) > 1 else None) is not None
        try:
            with waiting("timed" if has_limit else "untimed"):
                item = real(self, *args, **options)
        except queue.Empty:
            subtasks.note_timeout()
            raise
        finally:
            if is_watched:
                _GETTERS[self].remove(wait)
        if not sys._getframe(1).f_globals.get("__name__", "").startswith(_POOL_MODULES):
            _note_get(self)
        return item

    return take


def _note_get(channel: Any) -> None:
    caller = callers.current_caller()
    if caller is None and channel not in _USERS:
        return
    users = _USERS.setdefault(channel, QueueUsers())
    _note_inbox(channel, users)
    if caller is None and HELPER.get() is None and callers.may_be_agent():
        HELPER.set(Helper(None))
    if (helper := callers.current_helper()) is None:
        _add_user(users, users.takers, caller)
        callers.note_result(users.sender, caller)
        return
    helper.inboxes.add(users)
    if helper.outboxes.isdisjoint(users.sources):  # Otherwise this answers its own request.
        helper.inboxes.update(users.sources)


def _note_inbox(channel: Any, users: QueueUsers) -> None:
    subtasks.note_receiving(channel)
    if (taker := subtasks.current()) is None or taker.parent is None:
        return
    giver_id, put_at = users.last_put
    if giver_id == taker.parent.id and not taker.open_calls:
        taker.assigned_at = put_at
    taker.add_inbox(users)
    # `to_thread` takes the item in a job, and `wait_for` in a task of its own.
    if taker.kind == "job":
        taker.parent.add_inbox(users)
    elif taker.kind == "task" and users not in taker.unpassed:
        taker.unpassed += (users,)


def _put_async(real: Any) -> Any:
    def put_nowait(self: asyncio.Queue[Any], item: Any) -> None:
        _note_item(self, vars(self)["_getters"], item)
        real(self, item)
        if (caller := callers.LIVE.get(CURRENT.get())) is not None:
            subtasks.note_sending(self)
            users = _USERS.setdefault(self, QueueUsers())
            users.note_put()
            _add_user(users, users.givers, caller)

    return put_nowait


def _get_async(real: Any) -> Any:
    def get_nowait(self: asyncio.Queue[Any]) -> Any:
        item = real(self)
        if (caller := callers.LIVE.get(CURRENT.get())) is not None:
            users = _USERS.setdefault(self, QueueUsers())
            _add_user(users, users.takers, caller)
            _note_inbox(self, users)
        return item

    return get_nowait


def _patch_simple_queue() -> None:
    """Patch this C type in place, because the agent's modules already hold instances of it."""
    namespace = gc.get_referents(vars(queue.SimpleQueue))[0]
    for name, wrap in (("put", _put), ("put_nowait", _put), ("get", _get), ("get_nowait", _get)):
        namespace[name] = functools.wraps(namespace[name])(wrap(namespace[name]))
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(queue.SimpleQueue))


def _note_creator(real: Any) -> Any:
    def init(self: Any) -> None:
        real(self)
        self._quiesce_creator = callers.current_caller()
        subtasks.note_receiver(self)

    return init


def _note_result(real: Any) -> Any:
    def complete(self: Any, *args: Any, **kwargs: Any) -> None:
        callers.note_result(callers.current_helper(), getattr(self, "_quiesce_creator", None))
        condition: Any = self._condition if isinstance(self, Future) else self._cond
        subtasks.note_answer([self, *condition._waiters], (*args, *kwargs.values()))
        if isinstance(self, Future):
            subtasks.note_sending(self)
        elif (sender := subtasks.current()) is not None and condition._waiters:
            sender.note_result_taken()
        real(self, *args, **kwargs)

    return complete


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
