"""Stops a gVisor sandbox's processes for a checkpoint, so that they do not notice it.

A checkpoint makes a blocked `accept`, or the `open` of a FIFO, fail with EINTR, which ends simple
servers. So each thread is first stopped with ptrace, and such a call is set to restart. Stopped
processes also cannot exit, which lets a restore verify all of them.
"""

from __future__ import annotations

import contextlib
import errno
import os
import time

GETREGS, SETREGS, DETACH, SEIZE, INTERRUPT = 12, 13, 17, 0x4206, 0x4207
ALL_THREADS = 0x40000000  # __WALL
PATIENCE_S = 2.0  # the parent of a stopped `vfork` child never stops
ERESTARTNOHAND = 514  # restart the call, unless a signal handler runs
# The registers and system calls of x86-64.
REGISTERS, R10, RAX, RCX, RDX, ORIG_RAX, RIP = 27, 7, 10, 11, 12, 15, 16
RESTARTED = {
    0: "read",
    2: "open",
    19: "readv",
    43: "accept",
    45: "recvfrom",
    47: "recvmsg",
    65: "semop",
    70: "msgrcv",
    72: "fcntl",
    85: "creat",
    257: "openat",
    288: "accept4",
}
# These are restarted only without a timeout, which would begin again.
EPOLL_WAITS, SIGTIMEDWAIT = (232, 281), 128


class ThreadFreezer:
    """Stops and continues all other threads, and reaps children. It must run in PID 1."""

    def __init__(self) -> None:
        import ctypes

        self._ptrace = ctypes.CDLL(None).ptrace
        self._ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]
        self._registers = (ctypes.c_long * REGISTERS)()
        self._stopped: dict[int, int] = {}  # the signal that each thread was about to get

    def freeze(self) -> list[tuple[int, int, str]]:
        """Stop the threads, and return the id, parent and name of each live process."""
        pending: set[int] = set()
        tried, deadline_s = set(self._stopped), time.monotonic() + PATIENCE_S
        while True:
            threads = _threads()
            new = {tid for tid, (state, _) in threads.items() if state not in b"Tt"} - tried
            pending = (pending & threads.keys()) - self._stopped.keys()
            if not (new or pending) or time.monotonic() > deadline_s:
                return sorted({process[0]: process for _, process in threads.values()}.values())
            tried |= new
            for tid in new:
                if self._ptrace(SEIZE, tid, 0, 0) == 0 == self._ptrace(INTERRUPT, tid, 0, 0):
                    pending.add(tid)
            time.sleep(0.002)
            self.reap()

    def thaw(self) -> None:
        """Continue the threads that have stopped so far."""
        while self._stopped:
            tid, signal = self._stopped.popitem()
            self._ptrace(DETACH, tid, 0, signal)

    def reap(self, options: int = os.WNOHANG) -> None:
        """Collect the children that have exited, and the threads that have stopped."""
        with contextlib.suppress(ChildProcessError):
            while (event := os.waitpid(-1, options | ALL_THREADS))[0]:
                tid, status = event
                if os.WIFSTOPPED(status):
                    self._stopped[tid] = 0 if status >> 16 else os.WSTOPSIG(status)
                    self._restart_call(tid)

    def _restart_call(self, tid: int) -> None:
        registers = self._registers
        if os.uname().machine != "x86_64" or self._ptrace(GETREGS, tid, 0, registers):
            return
        call = registers[ORIG_RAX]
        waits_forever = (call in EPOLL_WAITS and registers[R10] & (1 << 31)) or (
            call == SIGTIMEDWAIT and not registers[RDX]
        )
        was_interrupted = registers[RAX] == -errno.EINTR and registers[RCX] == registers[RIP]
        if was_interrupted and (call in RESTARTED or waits_forever):
            registers[RAX] = -ERESTARTNOHAND
            self._ptrace(SETREGS, tid, 0, registers)


def _threads() -> dict[int, tuple[bytes, tuple[int, int, str]]]:
    """Return each live thread's state, with the id, parent and name of its process."""
    threads = {}
    for pid in set(filter(str.isdigit, os.listdir("/proc"))) - {"1"}:
        with contextlib.suppress(OSError):
            for tid in os.listdir(f"/proc/{pid}/task"):
                path = f"/proc/{pid}/task/{tid}/stat"
                with contextlib.suppress(OSError, ValueError), open(path, "rb") as file:
                    name, _, rest = file.read().partition(b"(")[2].rpartition(b") ")
                    state, parent = rest.split()[:2]
                    if state not in b"ZX":
                        threads[int(tid)] = state, (int(pid), int(parent), name.decode("latin-1"))
    return threads
