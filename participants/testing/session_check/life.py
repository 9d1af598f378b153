"""Starts and controls the resource server processes of `check_sessions`, from the test's side."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from multiprocessing.connection import Connection, Listener
from pathlib import Path
from typing import Any

import httpx

from quiesce.fsm.ports.logs import plain
from quiesce.participants.gym.servers.resource.server import ResourceServer
from quiesce.participants.rollouts.reply import Reply

Make = Callable[[Path, str], ResourceServer]


class Broke(AssertionError):
    """A failed check, or the text of an exception in the server's process."""

    def __str__(self) -> str:
        return plain(super().__str__(), lines=True)


class ForkServer:
    """Starts server processes as forks of one that has only imported the user's module.

    A fork starts at once, and has no more state than a process that was restarted after a crash.

    Args:
        make: The function that creates the server.
        limit_s: The time limit of each response.

    Raises:
        ValueError: `make` is not a module-level function.
    """

    def __init__(self, make: Make, folder: Path, limit_s: float) -> None:
        name = getattr(make, "__qualname__", "<locals>")
        module = getattr(make, "__module__", "__main__")
        if "<" in name or module == "__main__":
            raise ValueError(f"{make!r} has to be a function of a module: a new process imports it")
        self._listener, self._limit_s = Listener(str(folder / "lives")), limit_s
        served = [sys.executable, "-m", "quiesce.participants.testing.session_check.served"]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
        self._parent = subprocess.Popen(
            [*served, str(folder / "lives"), module, name],
            env=environment,
            stdin=subprocess.PIPE,
            bufsize=0,
        )
        self.there: list[ServerProcess] = []  # the running processes

    def begin(self) -> ServerProcess:
        """Start a new process with its own server."""
        assert self._parent.stdin is not None
        self._parent.stdin.write(b"\n")
        self.there.append(ServerProcess(self._listener.accept(), self._limit_s))
        return self.there[-1]

    def end(self) -> None:
        """Kill all processes."""
        while self.there:
            self.there.pop().end()
        self._parent.kill()
        self._parent.communicate()
        self._listener.close()


class ServerProcess:
    """One server process. An exception in that process is raised here as `Broke`."""

    def __init__(self, pipe: Connection, limit_s: float) -> None:
        self._pipe, self._limit_s = pipe, limit_s
        self._pid: int = self._receive()
        self.mode: str = self._receive()

    def ask(self, request: httpx.Request) -> Reply:
        """Send an HTTP request to the server in this process, and return its response."""
        return self._do("ask", request)  # type: ignore[no-any-return]

    def export(self) -> list[Any]:
        """Return the records of its sessions, as a snapshot would store them."""
        return self._do("export")  # type: ignore[no-any-return]

    def restore(self, records: list[Any]) -> None:
        """Load session records from `export` into the server in this process."""
        self._do("restore", records)

    def end(self) -> None:
        """Kill the process without a shutdown, as a crash would."""
        with contextlib.suppress(ProcessLookupError):  # The user's server may have ended it.
            os.kill(self._pid, signal.SIGKILL)
        self._pipe.close()

    def _do(self, what: str, *given: Any) -> Any:
        """Call the operation named `what` in the server's process, and return its result."""
        self._pipe.send((what, *given))
        return self._receive()

    def _receive(self) -> Any:
        """Return the process's next message. Raise `Broke` on an error, exit or timeout."""
        if not self._pipe.poll(self._limit_s):
            raise Broke(f"the server does not answer within {self._limit_s:g} s")
        try:
            answer = self._pipe.recv()
        except EOFError:
            raise Broke("the server's process ended") from None
        if isinstance(answer, Broke):
            raise answer
        return answer
