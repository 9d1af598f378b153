"""Threads in virtual time. The event loop and the threads that do disk I/O take turns, so that the
disk can hang for an hour while everything else continues."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from quiesce.monitoring import watch
from quiesce.storage.disk import durable
from quiesce.storage.folder import store
from tests.harness.processes import DISK_S, ProcessLoop

LOOK_AGAIN_S = 1.0
_own = threading.local()


class Turn:
    """A thread that runs only during a call of `go_on`."""

    def __init__(self, work: Callable[[], None]) -> None:
        self._its, self._loops = threading.Semaphore(0), threading.Semaphore(0)
        self._sleeps_s: float | None = None
        self._work = work
        threading.Thread(target=self._run, daemon=True).start()

    def go_on(self) -> float | None:
        """Run the thread until it ends or sleeps. Return the sleep's length, or None at the end."""
        self._its.release()
        self._loops.acquire()
        return self._sleeps_s

    def sleep(self, for_s: float) -> None:
        """Hand control back to the event loop. Only the thread itself may call this."""
        self._sleeps_s = for_s
        self._loops.release()
        self._its.acquire()

    def _run(self) -> None:
        _own.turn = self
        self._its.acquire()
        try:
            self._work()
        finally:
            self._sleeps_s = None
            self._loops.release()


def sleep(for_s: float) -> None:
    """Sleep in virtual time. Only a thread may, since a blocked event loop misses its deadlines."""
    turn = getattr(_own, "turn", None)
    assert turn is not None, "the event loop waits for the disk"
    turn.sleep(for_s)


class TurnsLoop(ProcessLoop):
    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:
        done, answers = self.create_future(), list[tuple[Callable[[Any], None], Any]]()

        def work() -> None:
            try:
                answers.append((done.set_result, func(*args)))
            except Exception as error:  # noqa: BLE001  as an executor does
                answers.append((done.set_exception, error))

        turn = Turn(work)

        def go_on() -> None:
            if (sleeps_s := turn.go_on()) is not None:
                self.call_later(sleeps_s, go_on)
            elif not done.cancelled():
                ((settle, answer),) = answers
                settle(answer)

        self.call_later(DISK_S, go_on)
        return done


class _Lock:
    """A lock that lets the event loop and other threads run while a thread waits for it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        while not self._lock.acquire(blocking=False):
            if not blocking or timeout == 0:
                return False
            if timeout > 0:
                timeout = max(0.0, timeout - LOOK_AGAIN_S)
            sleep(LOOK_AGAIN_S)
        return True

    def release(self) -> None:
        self._lock.release()

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()


class _Thread:
    """A stand-in for a thread that the event loop waits for only briefly."""

    def __init__(self, target: Callable[[], None], name: str, daemon: bool) -> None:
        self._turn, self._sleeps_s = Turn(target), None

    def start(self) -> None:
        self._sleeps_s = self._turn.go_on()
        if self._sleeps_s is not None:
            asyncio.get_running_loop().call_later(self._sleeps_s, self.start)

    def join(self, _: float) -> None: ...

    def is_alive(self) -> bool:
        return self._sleeps_s is not None


def install(patch: pytest.MonkeyPatch) -> None:
    for module in (durable, store):
        patch.setattr(module, "threading", SimpleNamespace(Lock=_Lock))
    patch.setattr(watch, "threading", SimpleNamespace(Thread=_Thread))
