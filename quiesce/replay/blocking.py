"""Lets an agent's code block on the event loop's thread while the server keeps working.

The blocking call runs the event loop itself, but holds back the callbacks of all agents. As in
plain asyncio, none of them can then see the caller's thread-local state or wait for its locks. A
greenlet would let them run, and a lock that is held across the call would hang the process.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
from collections.abc import Callable, Coroutine
from contextvars import Context
from time import monotonic  # the real one: patches leave this package alone
from typing import Any

from quiesce.replay import executing
from quiesce.replay.context import (
    BLOCKED,
    CURRENT,
    FOR_BLOCKING_CODE,
    SCOPE,
    submit_to_loop,
)
from quiesce.replay.scope import Scope
from quiesce.util.logs import logger

log = logger("quiesce.gym.agent")
POLL_S = 0.01
ADVICE = (
    "Make the agent a plain `def`, use an async client, or move the call into `asyncio.to_thread`."
)


def call_blocking[T](call: Coroutine[Any, Any, T], run: Any) -> T:
    """Make a call on the run's event loop and wait for its result, from any thread."""
    if not run.loop.is_this_thread():
        with run.submitting():
            future = submit_to_loop(call, run.loop)
            try:
                with executing.code_of(None):
                    return future.result()
            except BaseException:
                if not run.loop.is_closed():
                    future.cancel()  # An alarm may have ended the wait.
                raise
    if run.over:
        call.close()
        raise asyncio.CancelledError
    block = BlockingWait(SCOPE.get() or Scope(run, None, during_pause=""))
    future = submit_to_loop(call, run.loop)
    future.add_done_callback(lambda _: block.end())
    try:
        block.wait()
    finally:
        future.cancel()
    return future.result()


def scope_on_loop() -> Scope | None:
    """Return the scope of the live run whose code is executing on the event loop's thread."""
    scope: Scope | None = SCOPE.get()
    return scope if scope and not scope.run.over and scope.run.loop.is_this_thread() else None


def serve_threads(scope: Scope, attempt: Callable[[], bool], end_s: float) -> bool:
    """Run the event loop for the calls of threads until `attempt` succeeds or the time is up."""
    run = scope.run
    block = BlockingWait(scope, serves_threads=True)
    has_succeeded = False
    timer: Any

    def poll() -> None:
        nonlocal has_succeeded, timer
        has_succeeded = attempt()
        if has_succeeded or monotonic() >= end_s:
            block.end()
        else:
            timer = run.loop.real_call_at(run.loop.real_time() + POLL_S, poll)

    timer = run.loop.real_call_soon(poll)
    try:
        block.wait()
    finally:
        timer.cancel()
    return has_succeeded


def is_held(run: Any) -> bool:
    """Return whether the run cannot proceed until another one's blocking call has returned."""
    return run.loop in BLOCKED and any(run in block.held for block in BLOCKED[run.loop])


class BlockingWait:
    """One wait of a run on the event loop's thread.

    Args:
        serves_threads: Whether the threads of other runs may hold what it waits for.

    Attributes:
        held: The callbacks of each other run, whose clock is stopped meanwhile.
    """

    def __init__(self, scope: Scope, *, serves_threads: bool = False) -> None:
        self.scope = scope
        self._serves_threads = serves_threads
        self.held: dict[Any, list[asyncio.Handle]] = {}
        self._run = scope.run
        self._loop = scope.run.loop
        self._ready_handles = self._loop._ready
        self._own: list[asyncio.Handle] = []
        self._has_ended = False

    def end(self) -> None:
        """Let `wait` return. The run gets no further event until its code has continued."""
        self._has_ended = True
        self._run.note_callback()

    def wait(self) -> None:
        """Run the event loop until `end`. Raises CancelledError if the run or the loop stops."""
        with executing.code_of(None):
            Context().run(self._wait)

    def _wait(self) -> None:
        _warn()
        loop = self._loop
        ready = self._ready_handles
        # The interrupted iteration of the event loop will still take up to this many callbacks.
        owed = len(ready)
        # Within the delivery of an event, the run's idle check is scheduled only afterwards.
        adds_check = self._run.has_ready_callbacks and not any(
            map(self._is_own_check, ready.copy())
        )
        if adds_check:
            self._run.schedule_idle_check()
        task = asyncio.current_task()
        if task is not None:
            asyncio._leave_task(loop, task)
        BLOCKED.setdefault(loop, []).append(self)
        try:
            cancels = task.cancelling() if task else 0
            self._serve(lambda: task is not None and task.cancelling() > cancels)
        finally:
            BLOCKED[loop].pop()
            if not BLOCKED[loop]:
                del BLOCKED[loop]
            if task is not None:
                asyncio._enter_task(loop, task)
            self.end()
            for run in reversed(list(self.held)):
                self._release(run)
            ready.extendleft(reversed(self._own))
            for handle in filter(self._is_own_check, ready.copy()) if adds_check else ():
                handle.cancel()
            nothing = asyncio.Handle(id, (), loop)
            nothing.cancel()
            ready.extendleft(itertools.repeat(nothing, owed))

    def _serve(self, is_cancelled: Callable[[], bool]) -> None:
        loop = self._loop
        while not self._has_ended:
            if self._run.over or loop._stopping or is_cancelled():
                raise asyncio.CancelledError
            if (error := self.scope.interruption) is not None:
                self.scope.interruption = None
                raise error
            for run in [run for run in self.held if run.cancelled or self._is_needed(run)]:
                self._release(run)
            # Other threads append to this queue, so it is changed only at its front.
            handles = [self._ready_handles.popleft() for _ in range(len(self._ready_handles))]
            free = [each for each in handles if not (each.cancelled() or hold_back(each))]
            self._ready_handles.extendleft(reversed(free))
            loop._run_once()

    def _is_own_check(self, handle: Any) -> bool:
        return bool(handle._callback == self._run.check_idle)

    def take(self, handle: Any) -> bool:
        """Keep the callback for later if it must not run now, and return whether it was kept."""
        context = handle._context
        run = context.get(CURRENT)
        if run is None:
            if getattr(handle._callback, "__qualname__", "") != "RunState.check_idle":
                return False
            run = handle._callback.__self__
            scope = None
        else:
            scope = None if context.get(FOR_BLOCKING_CODE) else context.get(SCOPE)
        if run is self._run:
            if scope is None and not self._has_ended:
                return False
            self._own.append(handle)
            return True
        if run not in self.held:
            if scope is None or not self._excludes(scope):
                return False
            if self._is_needed(run):  # The calls of its threads overtake this callback.
                self._own.append(handle)
                return True
            self.held[run] = []
            run.clock.stop()
            self._loop.real_call_soon(run.on_idle)  # A save no longer has to wait for it.
        # Everything after the first callback waits too, so the run sees its usual order.
        self.held[run].append(handle)
        return True

    def _is_needed(self, run: Any) -> bool:
        return self._serves_threads and bool(run.jobs.waits_for_loop)

    def _excludes(self, other: Scope) -> bool:
        # The blocking call may wait for a pause, and that for an evaluation or a cancelled run.
        if other.server is not self.scope.server or other.run.cancelled:
            return False
        pause = other.during_pause
        return pause == self.scope.during_pause or not other.server.gate.is_held_by(pause)

    def _release(self, run: Any) -> None:
        self._ready_handles.extendleft(reversed(self.held.pop(run)))
        if run.over or run.replayed.is_set():
            run.clock.start()


def hold_back(handle: Any) -> bool:
    """Postpone a callback if a blocking call excludes it, and return whether it was postponed."""
    return any(block.take(handle) for block in BLOCKED.get(handle._loop, ()))


@functools.cache
def _warn() -> None:
    log.warning(
        "An agent makes a blocking call inside `async def`. That works, but all other async "
        "rollouts of its process wait for each such call. %s",
        ADVICE,
    )
