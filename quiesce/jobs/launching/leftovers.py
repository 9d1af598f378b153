"""Ends the processes and deletes the folders that killed servers of a job have left."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from quiesce.storage.disk import durable

JOB_VARIABLE = "QUIESCE_JOB"  # A supervisor's descendants inherit it, whatever session they enter.
SUPERVISOR = "quiesce.jobs.supervisor"
MAX_FOLDER_CHARS = 60  # the path of a Unix socket has at most 107 bytes, and 103 on macOS
MAX_KILL_WAIT_S = 5.0
_LOCKED_MARK = f".locked-on-{os.uname().nodename}"  # On NFS, other hosts see no lock.


class _Process(NamedTuple):
    pid: int
    session: int
    is_of_job: bool
    is_supervisor: bool


def end_orphans(job: str, dead_supervisor: int | None) -> None:
    """Kill the descendants of a job's dead supervisors on this machine. Only Linux shows them.

    They could otherwise write to the files that a restore is about to put back.

    Args:
        job: Their value of `JOB_VARIABLE`.
        dead_supervisor: The process id of one that is known to have died just now.
    """
    sessions = {dead_supervisor}
    deadline_s = time.monotonic() + MAX_KILL_WAIT_S
    while time.monotonic() < deadline_s:
        processes = [each for each in _processes(job) if each.session != os.getsid(0)]
        if not any(each.is_supervisor for each in processes):  # It would have the same variable.
            sessions.update(each.session for each in processes if each.is_of_job)
        if not (orphans := [each.pid for each in processes if each.session in sessions]):
            return
        for pid in orphans:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.01)


def _processes(job: str) -> Iterator[_Process]:
    variable = f"{JOB_VARIABLE}={job}".encode()
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, ValueError):
            # A new supervisor gets its session before the variable, so that is read first.
            is_of_job = variable in (folder / "environ").read_bytes().split(b"\0")
            state, _, _, session = (folder / "stat").read_bytes().rpartition(b")")[2].split()[:4]
            if state != b"Z":
                pid = int(folder.name)
                leads = is_of_job and pid == int(session)
                is_supervisor = leads and SUPERVISOR.encode() in (folder / "cmdline").read_bytes()
                yield _Process(pid, int(session), is_of_job, is_supervisor)


@contextlib.contextmanager
def socket_folder() -> Iterator[Path]:
    """Yield a private folder with a short path, and delete those of jobs that have been killed."""
    parent = tempfile.gettempdir()
    parent = parent if len(parent.encode()) < MAX_FOLDER_CHARS else "/tmp"
    for mark in Path(parent).glob(f"quiesce-*/{_LOCKED_MARK}"):
        with contextlib.suppress(OSError), _locked(mark.parent):
            shutil.rmtree(mark.parent)
    folder = Path(tempfile.mkdtemp(prefix="quiesce-", dir=parent))
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        with contextlib.suppress(OSError):  # Some file systems have no locks.
            stack.enter_context(_locked(folder))
            (folder / _LOCKED_MARK).touch()
        yield folder


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    with durable.closing(os.open(folder, durable.DIRECTORY)) as fd:
        if os.fstat(fd).st_uid != os.geteuid():
            raise PermissionError(folder)
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
