"""The signal handlers and the alarm that a rollout has in each of its threads."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # It has the functions without their patches.
import _thread
import contextlib
import ctypes
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextvars import Context
from time import monotonic, sleep  # the real ones: patches leave this package alone
from types import FrameType
from typing import Any

from quiesce.replay import executing
from quiesce.replay.context import BLOCKED, CURRENT, FOR_BLOCKING_CODE, SCOPE
from quiesce.replay.scope import Scope

TICK_S = 0.01
MAX_DELIVERY_TICKS = 1000
ADVICE = "Run that code in `quiesce.gym.step(work, process=True, timeout_s=...)`."
# The handlers that modules have set while a rollout imported them, which later rollouts inherit.
IMPORTED_HANDLERS: dict[int, Any] = {}


class Signals:
    """The handlers and the alarm of one rollout in one thread, which a watcher thread follows."""

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.handlers: dict[int, Any] = {}
        self.left_s = 0.0
        self.interval_s = 0.0
        self._thread = threading.get_ident()
        self.is_in_step = False
        self._counted = 0.0, 0.0  # until when, in real time and on the run's clock
        self._lock = threading.RLock()
        self._is_watched = False
        self._is_raising = False

    def all_handlers(self) -> dict[int, Any]:
        inherited: dict[int, Any] = self.scope.signals.handlers if self.scope.signals else {}
        return IMPORTED_HANDLERS | inherited | self.handlers

    def handler(self, number: int) -> Any:
        """Return the signal's handler, which is the process's until the rollout sets one."""
        handler = self.all_handlers().get(number, _signal.getsignal(number))
        return signal.Handlers(handler) if isinstance(handler, int) else handler

    def set_timer(self, seconds: float, interval_s: float = 0.0) -> tuple[float, float]:
        """Act like `signal.setitimer`."""
        with self._lock:
            before = self.left_s, self.interval_s
            self._counted = monotonic(), self.scope.run.clock.peek_s()
            if threading.get_ident() == self._thread:
                self.is_in_step = CURRENT.get() is None
            self.interval_s = interval_s if seconds else 0.0
            self.left_s = seconds
            if seconds and not self._is_watched:
                self._is_watched = True
                _thread.start_new_thread(self._watch, ())
        return before

    def close(self) -> None:
        self.set_timer(0.0)

    @property
    def may_interrupt(self) -> bool:
        return self._is_watched

    def _watch(self) -> None:
        _THREAD.signals = self  # A handler may set the next alarm.
        while True:
            sleep(min(TICK_S, self.left_s))
            with self._lock:
                if not self.left_s:
                    self._is_watched = False
                    return
                self._tick()
            self._await_delivery()

    def _await_delivery(self) -> None:
        for _ in range(MAX_DELIVERY_TICKS):
            if not self._is_raising:
                return
            sleep(TICK_S)
        self.scope.fail(f"The agent's alarm cannot interrupt native code in a thread. {ADVICE}")

    def _tick(self) -> None:
        """Call the handler if the alarm is due, and raise its error in the rollout's thread."""
        if self._is_due(is_waiting=bool(self.scope.run.clock.calls) and not self.is_in_step):
            try:
                self._ring(sys._current_frames().get(self._thread))
            except BaseException as error:  # noqa: BLE001  # The rollout receives it.
                self._raise(error)

    def _raise(self, error: BaseException) -> None:
        """Raise the error in the rollout's thread, as soon as that executes Python code."""

        def receive(*_: object) -> BaseException:
            self._is_raising = False
            return error

        self._is_raising = True
        # The interpreter accepts only a class, which it calls in that thread.
        carrier = ctypes.py_object(type("Alarm", (BaseException,), {"__new__": receive}))
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self._thread), carrier)

    def _is_due(self, *, is_waiting: bool) -> bool:
        """Count the time that has passed. A wait follows the run's clock, which omits pauses."""
        before = self._counted
        self._counted = monotonic(), self.scope.run.clock.peek_s()
        left_s = self.left_s - (self._counted[is_waiting] - before[is_waiting])
        self.left_s = left_s if left_s > 0 else self.interval_s
        return left_s <= 0

    def _ring(self, frame: FrameType | None) -> None:
        handler = self.handler(signal.SIGALRM)
        if callable(handler):
            handler(int(signal.SIGALRM), frame)
        elif handler is not signal.SIG_IGN:
            self.scope.fail(f"The agent's alarm went off, but SIGALRM has no handler. {ADVICE}")


class MainThreadSignals(Signals):
    """The signals of a rollout on the event loop's thread, which it shares with all others.

    The watcher sends SIGVTALRM, whose handler sees which rollout is executing. A CPU timer sends it
    too, because native code may keep the watcher from running.
    """

    def set_timer(self, seconds: float, interval_s: float = 0.0) -> tuple[float, float]:
        _ARMED.discard(self)
        _signal.signal(signal.SIGVTALRM, _on_tick)
        before = super().set_timer(seconds, interval_s)
        if seconds:
            _ARMED.add(self)
        _signal.setitimer(signal.ITIMER_VIRTUAL, TICK_S if _ARMED else 0.0, TICK_S)
        return before

    def close(self) -> None:
        if self in _ARMED:
            super().close()

    def _tick(self) -> None:
        signal.pthread_kill(self._thread, signal.SIGVTALRM)

    def on_tick(self, frame: FrameType | None) -> None:
        is_executing = SCOPE.get() is self.scope and not FOR_BLOCKING_CODE.get()
        if not (self.left_s and self._is_due(is_waiting=not is_executing)):
            return
        if is_executing:
            self._ring(frame)
        else:
            Context().run(self.scope.run.loop.call_soon_threadsafe, self._ring_while_waiting)

    def _ring_while_waiting(self) -> None:
        if self not in _ARMED:
            return
        scope = self.scope
        SCOPE.set(scope)
        try:
            self._ring(sys._getframe())
        except BaseException as error:  # noqa: BLE001  # It must not reach the server.
            if any(block.scope is scope for block in BLOCKED.get(scope.run.loop, ())):
                scope.interruption = error
            else:
                scope.fail(
                    f"The agent's alarm raised {type(error).__name__} during an `await`, where the "
                    "agent cannot catch it. Use `asyncio.timeout` there."
                )


_ARMED: set[MainThreadSignals] = set()


def _on_tick(_: int, frame: FrameType | None) -> None:
    for signals in list(_ARMED):
        signals.on_tick(frame)


class _ThreadState(threading.local):
    scope: Scope | None = None
    signals: Signals | None = None
    is_forked = False


_THREAD = _ThreadState()


def current_signals() -> Signals | None:
    """Return the caller's own signals, or None if it uses those of the process."""
    if _THREAD.is_forked:
        return None
    if _THREAD.signals is None and _THREAD.scope is not None:
        _THREAD.signals = Signals(_THREAD.scope)
    scope = SCOPE.get()
    if _THREAD.signals is not None or scope is None or not scope.run.loop.is_this_thread():
        return _THREAD.signals
    signals: Signals = scope.signals or MainThreadSignals(scope)
    scope.signals = signals
    return signals


def has_thread_alarm() -> bool:
    """Return whether an alarm may interrupt this worker thread, which must then wait in slices."""
    return _THREAD.signals is not None and _THREAD.signals.may_interrupt


@contextlib.contextmanager
def interrupted_after(limit_s: float) -> Iterator[None]:
    """Raise TimeoutError in a block that takes this long. Only the main thread can be reached."""

    class Expired(BaseException):
        """A loop that retries after an OSError would catch a TimeoutError."""

    def interrupt(*_: object) -> None:
        raise Expired

    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = _signal.signal(signal.SIGALRM, interrupt)  # The alarms of rollouts do not use it.
    timer = _signal.setitimer(signal.ITIMER_REAL, limit_s)
    try:
        yield
    except Expired:
        raise TimeoutError from None
    finally:
        _signal.setitimer(signal.ITIMER_REAL, *timer)
        _signal.signal(signal.SIGALRM, before)


@contextlib.contextmanager
def ending_step_alarm() -> Iterator[None]:
    """Cancel an alarm that a step leaves set in its caller's thread, as a replay has none."""
    try:
        yield
    finally:
        if _THREAD.signals is not None and _THREAD.signals.is_in_step:
            _THREAD.signals.close()


def in_callers_scope(work: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap work for another thread, so that it has signals of its own, which end with it."""
    scope = SCOPE.get()
    if scope is None:
        return executing.in_tool_call(work)

    def scoped(*args: Any, **kwargs: Any) -> Any:
        before = SCOPE.set(scope)
        _THREAD.scope = scope
        try:
            with executing.code_of(scope.watch):
                return work(*args, **kwargs)
        finally:
            try:
                if _THREAD.signals is not None and not _THREAD.is_forked:
                    _THREAD.signals.close()
            finally:
                if _THREAD.signals is not None:  # A repeating alarm may have interrupted `close`.
                    _THREAD.signals.left_s = 0.0
                _THREAD.scope = None
                _THREAD.signals = None
                SCOPE.reset(before)

    return scoped


def _use_real_signals() -> None:
    """Give a forked process the handlers of its rollout. It has a main thread of its own."""
    scope = SCOPE.get()
    if scope is not None and not _THREAD.is_forked:
        _THREAD.is_forked = True
        for number, handler in (_THREAD.signals or Signals(scope)).all_handlers().items():
            signal.signal(number, handler)


os.register_at_fork(after_in_child=_use_real_signals)
