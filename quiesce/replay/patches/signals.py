"""Patches `signal`, so that a rollout's handlers and alarms are its own in any thread."""

from __future__ import annotations

import errno
import functools
import operator
import os
import signal
import sys
import threading
from concurrent.futures import Future, wait
from contextvars import Context
from typing import Any, NoReturn

from quiesce.replay.alarms import (
    ADVICE,
    IMPORTED_HANDLERS,
    MainThreadSignals,
    Signals,
    current_signals,
)
from quiesce.replay.patches import waits
from quiesce.replay.patches.replacing import Wrap, replace

# The kernel sends these for what a process does, and cannot tell which rollout did it.
_OF_THE_PROCESS = (signal.SIGCHLD, signal.SIGIO, signal.SIGPROF, signal.SIGVTALRM, signal.SIGXCPU)
_MAIN_THREAD_TURN = threading.Lock()


def install() -> None:
    """Patch `signal`, and math-verify if it has been imported. Safe and cheap to repeat."""
    if not hasattr(signal.alarm, "of_a_run"):
        waits.install()
        replace(
            (signal, "signal", _patch(_set_handler)),
            (signal, "getsignal", _patch(lambda own, _, signalnum: own.handler(signalnum))),
            (signal, "alarm", _patch(_alarm)),
            (signal, "setitimer", _patch(_setitimer)),
            (signal, "getitimer", _patch(_getitimer)),
            (signal, "raise_signal", _patch(_raise_signal)),
            (os, "kill", _patch(_kill)),
        )
    if hasattr(utils := sys.modules.get("math_verify.utils"), "timeout"):
        replace((utils, "timeout", _timeout_on_main_thread))


def _patch(inside: Any) -> Wrap:
    """Return a patch that passes a rollout's `Signals` and the real function to `inside`."""

    def wrap(real: Any) -> Any:
        def function(*args: Any, **kwargs: Any) -> Any:
            own = current_signals()
            return real(*args, **kwargs) if own is None else inside(own, real, *args, **kwargs)

        return function

    return wrap


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _refuse(own: Signals, what: str) -> NoReturn:
    error = f"The agent {what}, which works only in the main thread of its own process. {ADVICE}"
    own.scope.fail(error)
    raise ValueError(error)


def _set_handler(own: Signals, real: Any, signalnum: int, handler: Any) -> Any:
    before = own.handler(signalnum)
    if not (callable(handler) or handler in (signal.SIG_DFL, signal.SIG_IGN)):
        raise TypeError(
            "signal handler must be signal.SIG_IGN, signal.SIG_DFL, or a callable object"
        )
    if signalnum in (signal.SIGKILL, signal.SIGSTOP):
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    if signalnum in _OF_THE_PROCESS:
        if _is_main_thread():
            return real(signalnum, handler)
        if callable(handler):
            _refuse(own, f"handles {signal.Signals(signalnum).name}")
    own.handlers[signalnum] = handler
    caller = sys._getframe(2)
    if caller.f_code.co_name == "<module>" and caller.f_globals.get("__spec__"):
        IMPORTED_HANDLERS[signalnum] = handler
    return before


def _alarm(own: Signals, _: Any, seconds: int, /) -> int:
    left_s, _ = _setitimer(own, None, signal.ITIMER_REAL, operator.index(seconds) % 2**32)
    return max(1, round(left_s)) if left_s else 0


def _setitimer(own: Signals, real: Any, which: int, seconds: float, interval: float = 0, /) -> Any:
    if which != signal.ITIMER_REAL:
        if (
            which in (signal.ITIMER_PROF, signal.ITIMER_VIRTUAL)
            and seconds
            and not _is_main_thread()
        ):
            _refuse(own, "sets a CPU timer")
        return real(which, seconds, interval)
    if seconds < 0 or interval < 0:
        raise signal.ItimerError(errno.EINVAL, os.strerror(errno.EINVAL))
    if not isinstance(own, MainThreadSignals):
        waits.install_for_alarms()
        install()  # The agent may have imported math-verify only now.
    elif not _is_main_thread():
        _refuse(own, "sets an alarm inside `async def`")
    return own.set_timer(float(seconds), float(interval))


def _getitimer(own: Signals, real: Any, which: int, /) -> Any:
    return (own.left_s, own.interval_s) if which == signal.ITIMER_REAL else real(which)


def _raise_signal(own: Signals, real: Any, number: int, /) -> None:
    handler = own.all_handlers().get(number, signal.SIG_DFL)
    if callable(handler):
        handler(int(number), sys._getframe(2))
    elif handler == signal.SIG_DFL:
        real(number)


def _kill(own: Signals, real: Any, pid: int, number: int, /) -> None:
    if pid == os.getpid():
        _raise_signal(own, functools.partial(real, pid), number)
    else:
        real(pid, number)


def _timeout_on_main_thread(real: Any) -> Any:
    """Make math-verify do its time-limited work on the main thread, under a real alarm.

    An answer such as 9^{9^{9^9}} keeps the interpreter in one integer operation, which stops all
    threads and can be interrupted only there.
    """

    def timeout(*args: Any, **kwargs: Any) -> Any:
        def decorate(work: Any) -> Any:
            limited = real(*args, **kwargs)(work)
            return work if limited is work else lambda *a, **k: _on_main_thread(limited, a, k)

        return decorate

    return timeout


def _on_main_thread(work: Any, args: Any, kwargs: Any) -> Any:
    own = current_signals()
    if own is None or _is_main_thread():
        return work(*args, **kwargs)
    loop = own.scope.run.loop
    if loop._thread_id != threading.main_thread().ident:
        return work(*args, **kwargs)
    future = Future[Any]()

    def call() -> None:
        try:
            future.set_result(work(*args, **kwargs))
        except BaseException as error:  # noqa: BLE001  # The waiting thread raises it.
            future.set_exception(error)

    own.scope.run.jobs.note_wait_for_loop(future)
    with _MAIN_THREAD_TURN:  # The server gets a turn between any two of these.
        Context().run(loop.call_soon_threadsafe, call)
        while not (future.done() or loop.is_closed()):
            wait([future], timeout=1.0)
    return future.result(timeout=0)
