"""Runs a complete trainer in a real process under strace, which fails one system call or kills the
process there. Everything runs in one thread, so that the Nth call is the same in every run.

The process is forked from a server that has imported everything. It stops itself just before the
traced work, and continues once strace has attached.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import re
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Sequence
from multiprocessing.process import BaseProcess
from pathlib import Path
from types import SimpleNamespace

from attrs import frozen

from quiesce.fsm.ports.outcome import (
    Aborted,
    Restored,
    RestoreFailed,
    Saved,
    Skipped,
    SnapshotRejected,
)
from quiesce.monitoring import watch
from quiesce.storage.disk import durable, tree
from tests.cluster import JobAttempt
from tests.crashes.trainer import SERVERS
from tests.faults.disk import NoThreads
from tests.harness.processes import run

CALLS = (
    "openat,mkdir,mkdirat,read,pread64,write,pwrite64,ftruncate,fsync,close,dup,getdents64,"
    "newfstatat,fstat,lstat,stat,fchmod,linkat,renameat2,rename,unlink,unlinkat,rmdir,flock"
)
LABELS: Sequence[type] = (Saved, Aborted, Skipped, Restored, RestoreFailed)
LATER_FAILED = 99  # The exit code if the attempt after the faulty one also failed.
OVER = "/the disturbed attempt is over"  # Looking up this path leaves a marker in strace's log.
LIMIT_S = 60.0


@frozen
class Call:
    """The `number`-th system call with this name since the traced work began."""

    name: str
    number: int


@frozen
class Ended:
    """A run's strace log and the type of its outcome, which is None if the process was killed."""

    label: type | None
    log: Sequence[str]

    @property
    def reached(self) -> bool:
        return any("(INJECTED)" in line or "killed by SIGKILL" in line for line in self.log)


def calls_on(root: Path, log: Sequence[str]) -> list[Call]:
    """Return the system calls in the log of a fault-free run that involve `root`."""
    seen, found = Counter[str](), list[Call]()
    for line in log:
        if OVER in line:
            break
        if match := re.match(r"(?:\d+ +)?(\w+)\(", line):
            seen[match[1]] += 1
            if str(root) in line:
                found.append(Call(match[1], seen[match[1]]))
    return found


def traced(work: str, root: Path, log: Path, inject: str = "") -> Ended:
    """Run `work` under strace. `inject` is strace's injection expression, or empty for no fault."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    process = context.Process(target=_begin, args=(work, root))
    process.start()
    assert process.pid is not None
    until(lambda: _status(process, "State").startswith("T"), process)
    injected = ["-e", f"inject={inject}"] if inject else []
    command = ["strace", "-qq", "-y", "-s", "0", "-e", f"trace={CALLS}", *injected]
    with subprocess.Popen([*command, "-o", str(log), "-p", str(process.pid)]) as tracer:
        until(lambda: _status(process, "TracerPid") != "0", process)
        os.kill(process.pid, signal.SIGCONT)
        process.join(LIMIT_S)
        hangs = process.exitcode is None
        process.kill()  # Otherwise strace would keep waiting for a hung process.
        tracer.wait(LIMIT_S)
    assert not hangs, log.read_text(errors="replace")[-2000:]
    process.join()
    assert process.exitcode in (-signal.SIGKILL, *range(len(LABELS))), process.exitcode
    label = None if process.exitcode < 0 else LABELS[process.exitcode]
    return Ended(label, log.read_text(errors="replace").splitlines())


def until(reached: Callable[[], bool], process: BaseProcess) -> None:
    while not reached():
        assert process.is_alive()
        time.sleep(0.001)


def _status(process: BaseProcess, key: str) -> str:
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    return next(line.split("\t")[1] for line in lines if line.startswith(f"{key}:"))


def _begin(work: str, root: Path) -> None:
    logging.disable()
    tree.DAEMONS = NoThreads()  # type: ignore[assignment]
    tree.QUICK_S = float("inf")
    watch.threading = SimpleNamespace(Thread=_NoThread)  # type: ignore[assignment]
    codes: list[int] = []

    async def main() -> None:
        codes.append(await WORKS[work](root))
        os._exit(codes[0])  # Work that is still in flight no longer matters.

    run(main(), seed=1)


async def _save(root: Path) -> int:
    """Save once with the fault, and once more without it."""
    cluster = JobAttempt(root, SERVERS, answers=0)
    await cluster.engine.restore()
    await cluster.play()
    os.kill(os.getpid(), signal.SIGSTOP)
    outcome = await cluster.engine.save()
    durable.exists(Path(OVER))
    again = await cluster.engine.save()
    return LABELS.index(type(outcome)) if isinstance(again, Saved) else LATER_FAILED


async def _restore(root: Path) -> int:
    cluster = JobAttempt(root, SERVERS, answers=0)
    os.kill(os.getpid(), signal.SIGSTOP)
    try:
        await cluster.engine.restore()
    except (OSError, RestoreFailed, SnapshotRejected):
        durable.exists(Path(OVER))
        again = await cluster.engine.restore()
        return LABELS.index(RestoreFailed) if again.snapshot else LATER_FAILED
    return LABELS.index(Restored)


WORKS = {"save": _save, "restore": _restore}


class _NoThread:
    def __init__(self, target: Callable[[], None], **_: object) -> None:
        self.start = target

    def join(self, _: float) -> None: ...

    def is_alive(self) -> bool:
        return False
