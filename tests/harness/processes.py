"""Processes inside one event loop on virtual time, so that a kill -9 costs nothing.

Whatever runs belongs to a process, by a context variable that tasks, timers and callbacks inherit.
`kill` puts all that a process would still do aside, as SIGKILL: nothing in it is cleaned up. `stop`
does so until `go_on`, as SIGSTOP and SIGCONT.
"""

from __future__ import annotations

import asyncio
import heapq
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

from quiesce.participants.testing.virtual_time import VirtualTimeLoop

DISK_S = 0.0005  # what a thread is asked to do takes so long
LATENCY_S = (0.0005, 0.002)  # of a message, one way
IN_MEMORY = Path("/dev/shm")


@define(eq=False)
class Process:
    """at_death: what the kernel does for it then: it closes connections and locks."""

    name: str
    state: Literal["runs", "stopped", "dead"] = "runs"
    at_death: list[Callable[[], object]] = field(factory=list)
    put_aside: list[asyncio.Handle] = field(factory=list)
    killed: bool = False

    def context(self) -> Context:
        """To begin something in this process."""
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
    """Disk work has no threads here: it happens at one instant, a little later. seed: of what takes
    how long (`latency_s`). What is ready runs in order, as asyncio promises: replays rely on it."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._random = random.Random(seed)
        self.halted: set[Process] = set()

    def latency_s(self) -> float:
        return self._random.uniform(*LATENCY_S)

    def take_away(self, process: Process) -> list[asyncio.Handle]:
        """All that it was about to do."""
        ready, timers = list(self._ready), list(self._scheduled)
        nothing = asyncio.Handle(lambda: None, (), self)  # this turn counts on so many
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
        """The test is over: what was put aside is there again, to be cancelled."""
        for process in list(self.halted):
            process.state = "runs"
            self.give_back(process)

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:
        _inherit(context)
        handle = super().call_soon(callback, *args, context=context)
        owner = _owner(handle)
        if owner is not None and owner.state != "runs":
            self._ready.pop()  # it was put at the end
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


def run(main: Coroutine[Any, Any, Any], seed: int, kind: type[ProcessLoop] = ProcessLoop) -> None:
    """A test: a process too, which nobody kills."""
    runner = asyncio.Runner(loop_factory=lambda: kind(seed))
    try:
        runner.run(main, context=Process("test").context())
    finally:
        with warnings.catch_warnings():  # of what never began before it was cancelled
            warnings.simplefilter("ignore", RuntimeWarning)
            runner.get_loop().end()
            runner.close()


@contextmanager
def disk() -> Iterator[Path]:
    """A new folder, in memory where that is possible: disks have tests of their own."""
    folder = IN_MEMORY if os.access(IN_MEMORY, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="quiesce-", dir=folder) as path:
        yield Path(path)


def _inherit(context: Context | None) -> None:
    """Some work is begun in an empty context, which says nothing of its process."""
    owner = OWN.get(None)
    if context is not None and owner is not None and OWN not in context:
        context.run(OWN.set, owner)


def was_killed() -> bool:
    """Whoever asks is there only because the test is over, and is cancelled like all the rest."""
    owner = OWN.get(None)
    return owner is not None and owner.killed


def _owner(handle: asyncio.Handle) -> Process | None:
    return handle._context.get(OWN)


def this_loop() -> ProcessLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, ProcessLoop)
    return loop
