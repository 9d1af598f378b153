"""Runs a check's code in forks of a process that has only imported the user's module.

A fork starts at once, and has no more state than a process that was restarted after a crash.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import pickle
import signal
import subprocess
import sys
import traceback
from collections.abc import Callable
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle, send_handle
from typing import Any

from quiesce.util.logs import plain

EXIT_S = 1.0  # How long to wait for a killed fork, whose children may keep its pipe open.


class CheckFailed(AssertionError):
    """A failed check, or the text of an exception in a fork."""

    def __str__(self) -> str:
        return plain(super().__str__(), lines=True)


class ForkServer:
    """Starts forks, in which the test calls the methods of an object, first of all `start`.

    Args:
        function: The user's function.
        create: Creates that object from the pickled function, once, before the first fork.
        limit_s: The time limit of each call.

    Raises:
        ValueError: A new process could not import the function.
    """

    def __init__(self, function: Any, create: Callable[[bytes], Any], limit_s: float) -> None:
        inner = getattr(function, "func", function)
        self.name: str = getattr(inner, "__qualname__", type(inner).__qualname__)
        if not callable(function) or "<" in self.name or inner.__module__ == "__main__":
            raise ValueError(
                f"{function!r} must be a module-level function outside the main script, because "
                "new processes import it"
            )
        pickled = pickle.dumps(function)
        self.processes: list[ForkedChild] = []  # the running ones
        self._limit_s = limit_s
        self._pipe, theirs = Pipe()
        with theirs:
            self._parent = subprocess.Popen(
                [sys.executable, "-c", f"from {__name__} import main; main({theirs.fileno()})"],
                env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
            )
        self._pipe.send((create, pickled))

    def begin(self) -> ForkedChild:
        ours, theirs = Pipe()
        with theirs, contextlib.suppress(ConnectionError):  # `ForkedChild` reports a dead parent.
            send_handle(self._pipe, theirs.fileno(), self._parent.pid)
        self.processes.append(fork := ForkedChild(ours, self._limit_s))
        fork.call("start")
        return fork

    def end_forks(self) -> None:
        while self.processes:
            self.processes.pop().end()

    def close(self) -> None:
        self.end_forks()
        self._parent.kill()
        self._parent.wait()
        self._pipe.close()


class ForkedChild:
    """One fork. Its exceptions, its exit and a timeout are raised here as `CheckFailed`."""

    def __init__(self, pipe: Connection, limit_s: float) -> None:
        self._pipe = pipe
        self._limit_s = limit_s
        self.pid: int = self._receive()  # The import has no time limit.

    def call(self, method: str, *arguments: Any) -> Any:
        with contextlib.suppress(ConnectionError):  # `_receive` reports that.
            self._pipe.send((method, *arguments))
        if not self._pipe.poll(self._limit_s):
            raise CheckFailed(f"the process does not answer within {self._limit_s:g} s")
        return self._receive()

    def end(self) -> None:
        """Kill the process as a crash would, with its process group if it has started one."""
        for kill in (os.killpg, os.kill):
            with contextlib.suppress(ProcessLookupError):
                kill(self.pid, signal.SIGKILL)
        self._pipe.poll(EXIT_S)
        self._pipe.close()

    def _receive(self) -> Any:
        try:
            response = self._pipe.recv()
        except (EOFError, ConnectionError):
            raise CheckFailed("the process ended unexpectedly") from None
        if isinstance(response, CheckFailed):
            raise response
        return response


def main(descriptor: int) -> None:
    """Import the user's module, and fork for each pipe that the test sends."""
    test = Connection(descriptor)
    create, pickled = test.recv()
    try:
        served = create(pickled)
    except (Exception, SystemExit):  # noqa: BLE001  # any error is sent to the test
        served = CheckFailed(f"the module cannot be imported:\n{traceback.format_exc()}")
    on_child = signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel then reaps the forks.
    with contextlib.suppress(EOFError, ConnectionError):  # The test has ended.
        while True:
            with Connection(recv_handle(test)) as pipe:
                os.set_inheritable(pipe.fileno(), False)
                if isinstance(served, CheckFailed):
                    pipe.send(served)
                elif os.fork() == 0:
                    try:
                        test.close()
                        signal.signal(signal.SIGCHLD, on_child)
                        _serve(served, pipe)
                    finally:
                        os._exit(0)


def _serve(served: Any, pipe: Connection) -> None:
    pipe.send(os.getpid())
    run = asyncio.Runner().run
    while True:
        method, *arguments = run(asyncio.to_thread(pipe.recv))  # Its tasks continue meanwhile.
        try:
            result = getattr(served, method)(*arguments)
            pipe.send(run(result) if asyncio.iscoroutine(result) else result)
        except CheckFailed as problem:
            pipe.send(problem)
        except Exception:  # noqa: BLE001  # any error is sent to the test
            pipe.send(CheckFailed(traceback.format_exc(limit=-3)))
