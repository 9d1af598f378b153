"""An event loop with simulated time, in which hours of timeouts pass in milliseconds.

It works with code that waits only for timers and tasks, not for sockets. Work for an executor runs
synchronously, because simulated time would not wait for a thread and would advance unpredictably. A
seed shuffles the tasks that are ready at the same instant, so that a test can cover several
schedules and reproduce a failing one.
"""

from __future__ import annotations

import asyncio
import heapq
import math
import random
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from typing import Any

STANDSTILL_TURNS = 100_000  # loop iterations at one instant; the busiest test needs a few hundred
SHOWN = 5


class Deadlock(RuntimeError):
    """Every task is waiting and no timer is set, so the loop can never make progress."""


class Livelock(RuntimeError):
    """Some task is always ready, so time never advances and the test would hang silently."""


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop whose time starts at 0, and jumps to the next timer when nothing is ready.

    It raises `Deadlock` if every task waits forever, and `Livelock` if some task never waits.
    """

    def __init__(self, seed: int | None = None) -> None:
        self._now_s = 0.0
        self._turns = 0  # loop iterations since time last advanced
        self._shuffle = None if seed is None else random.Random(seed)
        super().__init__()

    def time(self) -> float:
        """Return the simulated time, in seconds since the loop was created."""
        return self._now_s

    def run_in_executor[T](  # type: ignore[override]
        self,
        executor: Executor | None,  # noqa: ARG002
        func: Callable[..., T],
        *args: Any,
    ) -> asyncio.Future[T]:
        """Call the function right now on this thread, and return a completed future."""
        done: asyncio.Future[T] = self.create_future()
        try:
            done.set_result(func(*args))
        except Exception as error:  # noqa: BLE001  as an executor does
            done.set_exception(error)
        return done

    def _run_once(self) -> None:
        """Run one loop iteration, first jumping to the next timer if nothing is ready."""
        # These are asyncio's private ready queue and timer heap (3.8 to 3.13). A test checks them.
        ready, timers = self._ready, self._scheduled  # type: ignore[attr-defined]
        while timers and timers[0]._cancelled:
            heapq.heappop(timers)._scheduled = False
        if not ready and not self._stopping:  # type: ignore[attr-defined]
            if not timers:
                raise Deadlock(
                    "every task waits and no timer is set, so the event loop can never continue"
                )
            self._advance(timers[0]._when)
        # asyncio fires timers early by up to its clock resolution. This clock would then never
        # reach their deadline, and two tasks that check the time could keep waking each other.
        self._clock_resolution = math.ulp(self._now_s)
        if self._shuffle is not None and len(ready) > 1:
            handles = list(ready)
            self._shuffle.shuffle(handles)
            ready.clear()
            ready.extend(handles)
        self._turns += 1
        if self._turns > STANDSTILL_TURNS:
            self._turns = 0  # let the caller run its cleanup on this loop
            raise Livelock(
                f"simulated time is stuck at {self._now_s:g} s after {STANDSTILL_TURNS} loop "
                f"iterations. These callbacks are ready: {list(ready)[:SHOWN]}"
            )
        super()._run_once()  # type: ignore[misc]

    def _advance(self, until_s: float) -> None:
        """Move the simulated time forward to `until_s`, if that is later."""
        if until_s > self._now_s:
            self._now_s, self._turns = until_s, 0


def run[T](main: Coroutine[Any, Any, T], *, seed: int | None = None) -> T:
    """Run `main` like `asyncio.run`, on simulated time. May raise `Deadlock` or `Livelock`."""
    with asyncio.Runner(loop_factory=lambda: VirtualTimeLoop(seed)) as runner:
        return runner.run(main)
