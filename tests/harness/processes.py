"""Simulated processes in one event loop in virtual time, so that a kill -9 is cheap.

All running code belongs to a process, through a context variable that tasks, timers and callbacks
inherit. Like SIGKILL, `kill` unschedules a process's pending work without running any cleanup.
Like SIGSTOP and SIGCONT, `stop` unschedules it until `go_on` is called.
"""

from __future__ import annotations

import asyncio
import heapq
import inspect
import os
import random
import tempfile
import warnings
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from pathlib import Path
from typing import Any, Literal

from attrs import define, field
from starlette.middleware.exceptions import ExceptionMiddleware

from quiesce.checks.virtual_time import VirtualTimeLoop

DISK_S = 0.0005  # The duration of any work that is handed to a thread.
LATENCY_S = (0.0005, 0.002)  # The range of a message's one-way latency.
IN_MEMORY = Path("/dev/shm")


@define(eq=False)
class Process:
    """A simulated process. Like the kernel, `at_death` closes its connections and locks."""

    name: str
    state: Literal["runs", "stopped", "dead"] = "runs"
    at_death: list[Callable[[], object]] = field(factory=list)
    put_aside: list[asyncio.Handle] = field(factory=list)
    killed: bool = False

    def context(self) -> Context:
        """Return a context in which to start work in this process."""
        context = copy_context()
        context.run(OWN.set, self)
        return context

    def start(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        return asyncio.get_running_loop().create_task(work, context=self.context())

    def kill(self) -> None:
        if self.state == "dead":
            return
        self.stop()
        self.state, self.killed = "dead", True
        for clean in self.at_death:
            clean()

    def stop(self) -> None:
        if self.state == "runs":
            self.state = "stopped"
            loop = this_loop()
            loop.halted.add(self)
            self.put_aside += loop.take_away(self)

    def go_on(self) -> None:
        if self.state == "stopped":
            self.state = "runs"
            this_loop().give_back(self)


OWN: ContextVar[Process] = ContextVar("process")


class ProcessLoop(VirtualTimeLoop):
    """An event loop without threads, in which disk work runs instantly after a short delay.

    `seed` determines the latencies (`latency_s`). Ready callbacks run in order, as asyncio
    guarantees, because replays rely on that.
    """

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._random = random.Random(seed)
        self.halted: set[Process] = set()

    def latency_s(self) -> float:
        return self._random.uniform(*LATENCY_S)

    def take_away(self, process: Process) -> list[asyncio.Handle]:
        """Unschedule and return all pending callbacks and timers of a process."""
        ready, timers = list(self._ready), list(self._scheduled)
        # Use a placeholder, because the current loop iteration has already counted its handles.
        nothing = asyncio.Handle(lambda: None, (), self)
        self._ready.clear()
        self._ready.extend(nothing if _owner(handle) is process else handle for handle in ready)
        self._scheduled[:] = [handle for handle in timers if _owner(handle) is not process]
        heapq.heapify(self._scheduled)
        return [handle for handle in (*ready, *timers) if _owner(handle) is process]

    def give_back(self, process: Process) -> None:
        for handle in process.put_aside:
            if isinstance(handle, asyncio.TimerHandle):
                heapq.heappush(self._scheduled, handle)
            else:
                self._ready.append(handle)
        process.put_aside.clear()
        self.halted.discard(process)

    def end(self) -> None:
        """Reschedule the work of halted processes after a test, so that it can be cancelled."""
        for process in list(self.halted):
            process.state = "runs"
            self.give_back(process)

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:
        _inherit(context)
        handle = super().call_soon(callback, *args, context=context)
        owner = _owner(handle)
        if owner is not None and owner.state != "runs":
            self._ready.pop()  # call_soon has just appended this handle.
            owner.put_aside.append(handle)
        return handle

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:
        _inherit(context)
        return super().call_at(when, callback, *args, context=context)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:
        done = self.create_future()

        def work() -> None:
            try:
                outcome, set_it = func(*args), done.set_result
            except Exception as error:  # noqa: BLE001  as an executor does
                outcome, set_it = error, done.set_exception
            if not done.cancelled():
                set_it(outcome)

        self.call_later(DISK_S, work)
        return done


def answer_errors_without_threads() -> None:
    """Make old releases of Starlette build a 404 on the event loop, as newer ones do.

    They use a thread, for which virtual time does not wait.
    """
    build = ExceptionMiddleware.http_exception

    async def on_the_loop(*arguments: Any) -> Any:
        return build(*arguments)

    if not inspect.iscoroutinefunction(build):
        ExceptionMiddleware.http_exception = on_the_loop


def run(main: Coroutine[Any, Any, Any], seed: int, kind: type[ProcessLoop] = ProcessLoop) -> None:
    """Run a test in a simulated process of its own, which is never killed."""
    runner = asyncio.Runner(loop_factory=lambda: kind(seed))
    try:
        runner.run(main, context=Process("test").context())
    finally:
        with warnings.catch_warnings():  # Ignore coroutines that were cancelled before they began.
            warnings.simplefilter("ignore", RuntimeWarning)
            runner.get_loop().end()
            runner.close()


@contextmanager
def disk() -> Iterator[Path]:
    """Yield a new folder, in memory if possible. Real disks have their own tests."""
    folder = IN_MEMORY if os.access(IN_MEMORY, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="quiesce-", dir=folder) as path:
        yield Path(path)


def _inherit(context: Context | None) -> None:
    """Assign the current process to work that starts in an empty context."""
    owner = OWN.get(None)
    if context is not None and owner is not None and OWN not in context:
        context.run(OWN.set, owner)


def was_killed() -> bool:
    """Return whether the caller's process was killed, and now runs only to be cancelled."""
    owner = OWN.get(None)
    return owner is not None and owner.killed


def _owner(handle: asyncio.Handle) -> Process | None:
    return handle._context.get(OWN)


def this_loop() -> ProcessLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, ProcessLoop)
    return loop
