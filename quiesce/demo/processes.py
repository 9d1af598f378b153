"""Starts and kills the demo's processes, and no others.

They are identified by a marker in their environment, because killing Ray's driver leaves children
behind in process groups of their own.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import random
import secrets
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import httpx

MARK = "QUIESCE_DEMO_MARK"
PORTS_EACH = 200
STOP_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)  # termination signals


class DemoFailed(Exception):
    """The demo could not finish. The message names the process and the cause."""


class ProcessGroup:
    """Processes that are killed together, found by a marker in their inherited environment."""

    def __init__(self, logs: Path) -> None:
        self.mark = secrets.token_hex(8)
        self._logs = logs
        self._logs.mkdir(parents=True, exist_ok=True)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(
        self,
        name: str,
        module: str,
        *arguments: str,
        env: Mapping[str, str],
        python: str = sys.executable,
        pipes: bool = False,
    ) -> subprocess.Popen[bytes]:
        """Run `python -m module arguments`, and append its output to `<name>.log`.

        With `pipes`, its stdin and stdout are pipes to the caller instead.
        """
        with self._log(name).open("ab") as log:
            process = subprocess.Popen(
                [python, "-m", module, *arguments],
                stdin=subprocess.PIPE if pipes else subprocess.DEVNULL,
                stdout=subprocess.PIPE if pipes else log,
                stderr=log,
                env=os.environ | dict(env) | {MARK: self.mark},
                start_new_session=True,
            )
        self.processes[name] = process
        return process

    def exited(self) -> dict[str, int]:
        """Return the exit codes of the processes that have exited on their own, by name."""
        codes = {name: process.poll() for name, process in self.processes.items()}
        return {name: code for name, code in codes.items() if code is not None}

    def raise_if_failed(self) -> None:
        """Raise `DemoFailed` with the end of its log if a process has exited with an error."""
        for name, code in self.exited().items():
            if code != 0:
                raise DemoFailed(f"{name} ended with code {code}:\n{self.tail(name)}")

    def kill(self) -> int:
        """SIGKILL the group's processes until none is left, and return how many there were."""
        with signals_deferred():
            return self._kill()

    def _kill(self) -> int:
        """SIGKILL the group's processes and their children, and return how many there were."""
        killed: set[int] = set()
        deadline = time.monotonic() + 20.0
        while (pids := self._pids()) and time.monotonic() < deadline:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            killed |= pids
            for process in self.processes.values():
                process.poll()
            time.sleep(0.05)
        for process in self.processes.values():
            process.communicate(timeout=10)  # This also closes its pipes.
        self.processes.clear()
        return len(killed)

    def _pids(self) -> set[int]:
        return marked_pids(self.mark)

    def _log(self, name: str) -> Path:
        """Return the path of the named process's log file."""
        return self._logs / f"{name.replace('/', '-')}.log"

    def tail(self, name: str, lines: int = 15) -> str:
        """Return the last lines of a process's log."""
        path = self._log(name)
        if not path.is_file():
            return ""
        return "\n".join(path.read_text(errors="replace").splitlines()[-lines:])


def raise_on_first_signal() -> None:
    """Turn the first termination signal into an exception, and ignore later ones.

    The exception makes every `finally` block run. `timeout`, systemd and users often send a second
    signal, which must not interrupt that cleanup.
    """

    def end(number: int, _: object) -> None:
        """Ignore further termination signals, and raise KeyboardInterrupt or SystemExit."""
        for each in STOP_SIGNALS:
            signal.signal(each, signal.SIG_IGN)
        raise KeyboardInterrupt if number == signal.SIGINT else SystemExit(128 + number)

    for each in STOP_SIGNALS:
        signal.signal(each, end)


@contextlib.contextmanager
def signals_deferred() -> Iterator[None]:
    """Defer termination signals until the block ends."""
    # Only the main thread handles signals.
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    notified: list[int] = []
    before = {
        each: signal.signal(each, lambda number, _: notified.append(number))
        for each in STOP_SIGNALS
    }
    try:
        yield
    finally:
        for each, handler in before.items():
            signal.signal(each, handler)
        if notified:
            signal.raise_signal(notified[0])


def marked_pids(mark: str) -> set[int]:
    """Return the pids of live processes with this marker in their environment.

    Zombies have no environment, so they are not included.
    """
    wanted = f"{MARK}={mark}".encode()
    found = set()
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with contextlib.suppress(OSError):
                if wanted in (entry / "environ").read_bytes().split(b"\0"):
                    found.add(int(entry.name))
    return found


def is_healthy(port: int) -> bool:
    """Return whether the local server on this port answers /health with status 200."""
    try:
        # Loading certificates would take longer than the request.
        reply = httpx.get(f"http://127.0.0.1:{port}/health", verify=False, trust_env=False)
    except httpx.HTTPError:
        return False
    return reply.status_code == httpx.codes.OK


def free_ports(count: int) -> list[int]:
    """Return free ports that will stay free until they are used, and while a server restarts.

    They lie outside the ranges of outgoing connections (from 32768) and Ray's workers (10002 to
    19999).
    """
    found: list[int] = []
    for port in itertools.islice(_own_ports(), PORTS_EACH):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            found.append(port)
        if len(found) == count:
            return found
    raise OSError(
        f"cannot find {count} free ports among the {PORTS_EACH} reserved for this process"
    )


@functools.cache
def _own_ports() -> Iterator[int]:
    """Reserve a block of ports for this process's lifetime, and cycle through it.

    The reservation is a socket name in the abstract namespace, which other callers of this function
    cannot bind.
    """
    for first in random.SystemRandom().sample(range(20_000, 32_600, PORTS_EACH), k=63):
        with socket.socket(socket.AF_UNIX) as own, contextlib.suppress(OSError):
            own.bind(f"\0quiesce ports {first}")
            own.detach()  # open until the process ends
            return itertools.cycle(range(first, first + PORTS_EACH))
    raise OSError(
        "cannot reserve ports, because other demo processes have reserved all 63 port ranges. "
        "Wait for some to end"
    )
