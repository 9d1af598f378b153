"""A fork server, which imports modules once and then forks a child for each request.

NeMo Gym takes seconds of CPU to import, and a drill starts three of its servers after each kill.

    python -m tests.kills.forkserver MODULE [MODULE...]

Each line on stdin is a request {"arguments", "env", "log"}, and the response is the pid of a child
that runs the first module's `main`. The server exits when stdin closes, and its children are killed
with it.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import json
import os
import random
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from quiesce.demo.processes import ProcessGroup

_PR_SET_PDEATHSIG = 1
GONE = 1  # the exit code reported for a forked process, whose real code is not available


class ForkingGroup(ProcessGroup):
    """A group whose processes may come from a fork server, and may be signalled one by one."""

    def start_forkserver(
        self, module: str, imported: Sequence[str], *, env: Mapping[str, str], python: str
    ) -> subprocess.Popen[bytes]:
        """Start a process that imports `module` and `imported` once, and forks on request.

        That process belongs to this group. Each fork belongs to the group that requested it.
        """
        served = (__name__, module, *imported)
        paths = [str(Path(__file__).parents[2]), env.get("PYTHONPATH", os.getenv("PYTHONPATH"))]
        env = {**env, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
        return self.start("forkserver", *served, env=env, python=python, pipes=True)

    def fork(
        self,
        name: str,
        forkserver: subprocess.Popen[bytes],
        *arguments: str,
        env: Mapping[str, str],
    ) -> None:
        """Start a process quickly, as a fork of `forkserver`, which has done the imports."""
        self.processes[name] = fork(forkserver, arguments, env, self._log(name))

    def send(self, name: str, number: signal.Signals) -> None:
        """Send a signal to the named process."""
        self.processes[name].send_signal(number)

    def kill_one(self, name: str) -> None:
        """SIGKILL one process and forget it, so that its name can be reused."""
        process = self.processes.pop(name)
        process.kill()
        process.wait(timeout=10)

    def _pids(self) -> set[int]:
        """Add the live forked processes, which lack the group's marker."""
        forked = (process for process in self.processes.values() if isinstance(process, Forked))
        return super()._pids() | {process.pid for process in forked if process.poll() is None}


def fork(
    forkserver: subprocess.Popen[bytes], arguments: Sequence[str], env: Mapping[str, str], log: Path
) -> Forked:
    """Have the fork server start a process, which waits until the server has done its imports.

    Raises EOFError if the fork server has exited.
    """
    assert forkserver.stdin is not None
    assert forkserver.stdout is not None
    request = {"arguments": list(arguments), "env": dict(env), "log": str(log)}
    forkserver.stdin.write(json.dumps(request).encode() + b"\n")
    forkserver.stdin.flush()
    response = forkserver.stdout.readline()
    if not response:
        raise EOFError(f"the fork server has exited. Its log is in {log.parent}")
    return Forked(int(response))


class Forked:
    """The subset of `subprocess.Popen` that tests use, for a process that is not our child."""

    def __init__(self, pid: int) -> None:
        self.pid = pid

    def poll(self) -> int | None:
        """Return None while the process exists, and then GONE, as its exit code is unknown."""
        return None if Path(f"/proc/{self.pid}").exists() else GONE

    def send_signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def wait(self, timeout: float) -> int:
        """Wait for the process to exit, and return GONE. Raises `subprocess.TimeoutExpired`."""
        until = time.monotonic() + timeout
        while self.poll() is None:
            if time.monotonic() > until:
                raise subprocess.TimeoutExpired(str(self.pid), timeout)
            time.sleep(0.01)
        return GONE

    def communicate(self, timeout: float) -> None:
        self.wait(timeout)


def end_with(parent: int) -> None:
    """Have the kernel SIGKILL this process when its parent exits for any reason."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:  # The parent has already exited.
        os._exit(GONE)


def main() -> None:
    """Import the modules in `sys.argv`, then fork a child for each request on stdin."""
    forkserver = os.getpid()
    responses = os.dup(1)
    os.dup2(2, 1)  # Keep output from imports out of the responses.
    first, *_ = [importlib.import_module(name) for name in sys.argv[1:]]
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # Reap children automatically.
    gc.freeze()  # Keep the collector from writing to pages that the children share.
    for line in sys.stdin:
        if not (pid := os.fork()):
            end_with(forkserver)
            os.close(responses)
            _run_child(first.main, **json.loads(line))
        os.write(responses, f"{pid}\n".encode())


def _run_child(
    begin: Callable[[list[str]], None], arguments: list[str], env: Any, log: str
) -> None:
    """In a forked child, call the entry point `begin(arguments)`, and then exit.

    First, `env` is added to the environment and all output is redirected to the file `log`.
    """
    os.setsid()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    out = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    os.dup2(out, 1)
    os.dup2(out, 2)
    os.environ.update(env)
    random.seed()
    try:
        begin(arguments)
    except Exception:  # noqa: BLE001  nobody else would say it
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        os._exit(GONE)


if __name__ == "__main__":
    main()
