"""Runs a command, and ends every process that it started."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36
POLL_S = 0.02
GRACE_S = 20
KILL_S = 10


class ProcessTree:
    """A running command, whose output goes to `log` and to standard output.

    This process adopts the command's orphans, and so finds even daemons that left their session.
    It reaps all its children, so it must not start others meanwhile.
    """

    def __init__(self, command: Sequence[str], log: Path) -> None:
        # The command must not inherit the ignored SIGINT of a background job, or outlive a SIGTERM.
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.default_int_handler)
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        self._inherited = _children()  # A shell leaves us the tee of `.ci/run > >(tee log)`.
        with log.open("wb") as output:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._output = log.open("rb")
        self.last_output_at = time.monotonic()

    def poll(self) -> int | None:
        """Wait a moment, copy new output, and return the command's exit code if it has ended."""
        time.sleep(POLL_S)
        with suppress(ChildProcessError):
            while ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if ended.si_pid == self._process.pid and self._process.returncode is None:
                    self._process.wait()
                else:
                    os.waitpid(ended.si_pid, 0)
        if output := self._output.read():
            self.last_output_at = time.monotonic()
            sys.stdout.buffer.write(output)
            sys.stdout.buffer.flush()
        return self._process.returncode

    def stop(self) -> None:
        """Interrupt the command, so that its fixtures can clean up. Then kill what is left."""
        if self._process.returncode is None:
            os.killpg(self._process.pid, signal.SIGINT)
            deadline = time.monotonic() + GRACE_S
            while _children() - self._inherited and time.monotonic() < deadline:
                self.poll()
        deadline = time.monotonic() + KILL_S  # A process in a hung file system cannot be killed.
        while (left := _children() - self._inherited) and time.monotonic() < deadline:
            for pid in left:
                os.kill(pid, signal.SIGKILL)
            self.poll()
        self._output.close()


def _children() -> set[int]:
    found = set()
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):
            if b"\nPPid:\t%d\n" % os.getpid() in Path("/proc", pid, "status").read_bytes():
                found.add(int(pid))
    return found
