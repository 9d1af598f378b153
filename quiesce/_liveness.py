"""Checks whether the trainer that wrote a status file is still running.

The check reads /proc and never tries the root's lock, because a trainer that started at that moment
would be refused. Pids are reused, and every container has its own, so a status also records the pid
namespace and the start time of the process.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

Liveness = Literal["running", "stopped", "closed", "exited", "unknown"]
PROC = Path("/proc")


def this_process() -> dict[str, object]:
    """Return the status keys that identify this process as the writer."""
    who = {"pid": os.getpid(), "host": socket.gethostname()}
    try:
        return who | {"pid_namespace": _namespace(), "started_ticks": _stat(os.getpid())[1]}
    except OSError:
        return who


def liveness(status: Mapping[str, Any]) -> Liveness:
    """Return the state of the status's writer, or "unknown" if its pid may be another process's."""
    if status.get("closed"):
        return "closed"
    if status["host"] != socket.gethostname():
        return "unknown"
    try:
        if status.get("pid_namespace") not in (None, _namespace()):
            return "unknown"
        if not (PROC / str(status["pid"])).exists():
            os.kill(status["pid"], 0)  # /proc may hide the processes of other users
        state, started_ticks = _stat(status["pid"])
    except ProcessLookupError:
        return "exited"
    except OSError:
        return "unknown"
    if "started_ticks" not in status:
        return "unknown"
    if started_ticks != status["started_ticks"] or state in ("Z", "X"):
        return "exited"
    return "stopped" if state == "T" else "running"


def _namespace() -> str:
    """Return the boot id and PID namespace, within which process ids are comparable."""
    boot = (PROC / "sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return f"{boot} {(PROC / 'self/ns/pid').readlink()}"


def _stat(pid: int) -> tuple[str, int]:
    """Return the state and start time of a process: fields 3 and 22 of proc_pid_stat(5).

    They are counted from the last ")", because the name before them may contain any byte.
    """
    fields = (PROC / f"{pid}/stat").read_bytes().rpartition(b")")[2].split()
    return fields[0].decode(), int(fields[19])
