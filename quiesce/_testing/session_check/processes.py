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

from quiesce._servers.resource.server import ResourceServer
from quiesce.fsm.ports.logs import plain
from quiesce.storage.journal.reply import Reply

Make = Callable[[Path, str], ResourceServer]


class SessionCheckFailed(AssertionError):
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
            raise ValueError(
                f"{make!r} must be a module-level function, so that a new process can import it"
            )
        self._listener, self._limit_s = Listener(str(folder / "lives")), limit_s
        served = [sys.executable, "-m", "quiesce._testing.session_check.served"]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
        self._parent = subprocess.Popen(
            [*served, str(folder / "lives"), module, name],
            env=environment,
            stdin=subprocess.PIPE,
            bufsize=0,
        )
        self.processes: list[ServerProcess] = []  # the running processes

    def begin(self) -> ServerProcess:
        """Start a new process with its own server."""
        assert self._parent.stdin is not None
        self._parent.stdin.write(b"\n")
        self.processes.append(ServerProcess(self._listener.accept(), self._limit_s))
        return self.processes[-1]

    def end(self) -> None:
        """Kill all processes."""
        while self.processes:
            self.processes.pop().end()
        self._parent.kill()
        self._parent.communicate()
        self._listener.close()


class ServerProcess:
    """One server process. An exception in that process is raised here as `SessionCheckFailed`."""

    def __init__(self, pipe: Connection, limit_s: float) -> None:
        self._pipe, self._limit_s = pipe, limit_s
        self._pid: int = self._receive()
        self.mode: str = self._receive()

    def send(self, request: httpx.Request) -> Reply:
        """Send an HTTP request to the server in this process, and return its response."""
        return self._call("send", request)  # type: ignore[no-any-return]

    def export(self) -> list[Any]:
        """Return the records of its sessions, as a snapshot would store them."""
        return self._call("export")  # type: ignore[no-any-return]

    def restore(self, records: list[Any]) -> None:
        """Load session records from `export` into the server in this process."""
        self._call("restore", records)

    def end(self) -> None:
        """Kill the process without a shutdown, as a crash would."""
        with contextlib.suppress(ProcessLookupError):  # The user's server may have ended it.
            os.kill(self._pid, signal.SIGKILL)
        self._pipe.close()

    def _call(self, operation: str, *arguments: Any) -> Any:
        """Call the operation named `operation` in the server's process, and return its result."""
        self._pipe.send((operation, *arguments))
        return self._receive()

    def _receive(self) -> Any:
        """Return the process's next message. Fail the check on an error, exit or timeout."""
        if not self._pipe.poll(self._limit_s):
            raise SessionCheckFailed(f"the server does not answer within {self._limit_s:g} s")
        try:
            response = self._pipe.recv()
        except EOFError:
            raise SessionCheckFailed("the server's process ended unexpectedly") from None
        if isinstance(response, SessionCheckFailed):
            raise response
        return response
