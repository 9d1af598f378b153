"""Whether the trainer that wrote a status is still running.

This reads /proc and never tries the root's lock: a trainer that started at that moment would be
refused. Pids are reused, and every container has its own, so a status also records where its pid
is valid and when the process started.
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
    """The keys of a status that identify its writer."""
    who = {"pid": os.getpid(), "host": socket.gethostname()}
    try:
        return who | {"pid_namespace": _namespace(), "started_ticks": _stat(os.getpid())[1]}
    except OSError:
        return who


def liveness(status: Mapping[str, Any]) -> Liveness:
    """Unknown wherever the pid may belong to another process."""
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
    boot = (PROC / "sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return f"{boot} {(PROC / 'self/ns/pid').readlink()}"


def _stat(pid: int) -> tuple[str, int]:
    """Fields 3 and 22 of proc_pid_stat(5). The name before them may contain any byte."""
    fields = (PROC / f"{pid}/stat").read_bytes().rpartition(b")")[2].split()
    return fields[0].decode(), int(fields[19])
