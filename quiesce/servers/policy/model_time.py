"""Measures how long the model works on each call, which is all that its rollout is charged."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar

from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import work
from quiesce.replay.work_time import Stopwatch

TICK_S = 0.25
BLOCKED_S = 0.1  # A tick that is later than this shows that the process was blocked.


class ModelTime:
    """A clock that stops while the model servers are frozen, and while this process is blocked."""

    def __init__(self, has_calls: Callable[[], bool]) -> None:
        self._has_calls = has_calls
        self._watch = Stopwatch(self._unblocked_s)
        self._is_frozen = False
        self._blocked_s = 0.0
        self._tick_at_s: float | None = None

    def set_frozen(self, is_frozen: bool) -> None:
        self._is_frozen = is_frozen
        self._watch.run_if(not is_frozen)

    def new_timer(self) -> CallTimer:
        """Return a stopped timer for a call that begins now."""
        self._watch.run_if(not self._is_frozen)
        if self._tick_at_s is None:
            self._schedule_tick()
        return CallTimer(self._watch.read_s)

    def _unblocked_s(self) -> float:
        at_s = now_s()
        if self._tick_at_s is not None and (late_s := at_s - self._tick_at_s) > BLOCKED_S:
            self._blocked_s += late_s
            self._tick_at_s = at_s
        return at_s - self._blocked_s

    def _schedule_tick(self) -> None:
        self._tick_at_s = now_s() + TICK_S
        asyncio.get_running_loop().call_later(TICK_S, self._tick, context=Context())

    def _tick(self) -> None:
        self._unblocked_s()
        self._tick_at_s = None
        if self._has_calls():
            self._schedule_tick()


class CallTimer(Stopwatch):
    """The model's time for one call."""

    __slots__ = ("_sent_s", "_silent_s")

    def __init__(self, source: Callable[[], float]) -> None:
        super().__init__(source)
        self.restart()

    def restart(self, at_s: float = 0.0, *, was_streamed: bool = False) -> None:
        """Begin another try, which builds on `at_s` seconds of earlier work."""
        self.set(at_s)
        self._sent_s = at_s if was_streamed else 0.0
        self._silent_s = 0.0

    def mark_sent(self) -> None:
        """Note that the model has streamed a part of its reply."""
        at_s = self.read_s()
        self._silent_s = max(self._silent_s, at_s - self._sent_s)
        self._sent_s = at_s

    def report(self) -> str:
        at_s = self.read_s()
        return work.encode(at_s, max(self._silent_s, at_s - self._sent_s))


# The timer of the model call that the current task serves.
TIMER: ContextVar[CallTimer | None] = ContextVar("quiesce_call_timer", default=None)


def end_silence() -> None:
    """Note that the current model call has sent its headers or a part of its reply."""
    if (timer := TIMER.get()) is not None:
        timer.mark_sent()


@contextlib.contextmanager
def uncharged(*, wasted_s: float = 0.0) -> Iterator[None]:
    """Charge neither the block nor the `wasted_s` seconds before it to the current model call."""
    timer = TIMER.get()
    if timer is None or not timer.is_running:
        yield
        return
    timer.run_if(False)
    timer.set(max(0.0, timer.read_s() - wasted_s))
    try:
        yield
    finally:
        timer.run_if(True)
