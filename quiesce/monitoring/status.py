"""Reads the status file that an engine writes, and formats it as text."""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Iterator, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from attrs import frozen

from quiesce.fsm.ports.activity import Activity
from quiesce.monitoring.forecast import Forecast
from quiesce.participants.controller.reported import Waiting
from quiesce.storage.disk import durable

Liveness = Literal["running", "stopped", "closed", "exited", "unknown"]
PROC = Path("/proc")
STATUS = "status.json"
STATUS_BYTES = 64 << 20
STALE_S = 10.0
STOPPED = ("exited", "closed")


@frozen
class _Last:
    outcome: str
    detail: str | None = None


@frozen
class _Status:
    """The keys of `status.json` that are shown."""

    pid: Annotated[int, msgspec.Meta(gt=0, lt=1 << 31)]
    host: str
    written_at: float
    now: Activity | None
    last: _Last | None
    costs: dict[str, float] | None = None
    forecast: Forecast | None = None
    waiting: Waiting | None = None
    interval_s: float | None = None


def read_status(path: Path) -> dict[str, Any]:
    """Read and validate a status file. Raises OSError or ValueError."""
    data: dict[str, Any] = json.loads(durable.read_file(path, STATUS_BYTES))
    msgspec.convert(data, _Status)
    return data


def trainer_has_stopped(root: Path) -> bool:
    """Return whether the trainer is known to have exited or closed the root."""
    try:
        return liveness(read_status(root / STATUS)) in STOPPED
    except (OSError, ValueError, OverflowError, RecursionError):
        return False


def with_liveness(status: Mapping[str, Any]) -> dict[str, Any]:
    """Return a status file's content, with `trainer` saying whether its process still runs.

    If the process has exited, its current activity moves from `now` to `interrupted`.
    """
    trainer = liveness(status)
    now, interrupted = (None, status["now"]) if trainer == "exited" else (status["now"], None)
    checked = {**status, "trainer": trainer, "now": now, "interrupted": interrupted}
    if trainer in STOPPED:
        checked["waiting"] = checked["interval_s"] = None
    return checked | {"stale": is_stale(checked)}


def status_lines(status: Mapping[str, Any]) -> Iterator[str]:
    """Format a status as text: the current step, what it waits for, and the last outcome."""
    now, last, stale = status["now"], status["last"], status.get("stale")
    if seen := status.get("interrupted"):
        yield f"the trainer has exited; it was last seen in {seen['label']} ({seen['step']})"
    elif now is None:
        yield "no save or restore in progress"
    else:
        doing = f"{now['label']}: {now['state']} ({now['step']}) for {now['since_s']:.1f} s"
        yield f"last seen in {doing}" if stale else doing
        for name, awaited in now["waiting"].items():
            yield f"  waiting for {name}" + (f": {', '.join(awaited)}" if awaited else "")
        if now["left_s"] is not None and not stale:
            yield f"  at the deadline, in {now['left_s']:.1f} s: {now['then']}"
    if interval_s := status.get("interval_s"):
        yield f"periodic saves are {interval_s:.4g} s apart"
    if (waiting := status.get("waiting")) and waiting.get("rollouts"):
        servers = ", ".join(waiting.get("servers", ()))
        why = f" (no answer from {servers} at the last try)" if servers else ""
        yield f"rollouts waiting to continue after a server failure: {waiting['rollouts']}{why}"
    if (raised := status.get("raised")) == "CancelledError":
        yield "the latest attempt was cancelled"
    elif raised:
        yield f"the latest attempt raised {raised}: see the trainer's log"
    if last is not None:
        why = f": {last['detail']}" if last.get("detail") else ""
        details = {k: v for k, v in last.items() if k not in ("phases", "outcome", "detail") and v}
        facts = ", ".join(f"{name} {fact}" for name, fact in details.items())
        yield f"last: {last['outcome']}{why}" + (f" ({facts})" if facts else "")
    if forecast := status.get("forecast"):
        yield from msgspec.convert(forecast, Forecast).lines("live rollouts after a crash")


# -- whether the trainer that wrote a status file is running ---------------------------------------
# The check reads /proc and never tries the root's lock, because a trainer that started at that
# moment would be refused. Pids are reused, and every container has its own, so a status also
# records the pid namespace and the start time of the process.


def this_process() -> dict[str, object]:
    """Return the status keys that identify this process as the writer."""
    who = {"pid": os.getpid(), "host": socket.gethostname()}
    try:
        return who | {"pid_namespace": _namespace(), "started_ticks": _stat(os.getpid())[1]}
    except OSError:
        return who


def liveness(status: Mapping[str, Any]) -> Liveness:
    """Return whether the process that wrote a status is running, stopped, exited or closed.

    The result is "unknown" if its pid cannot be checked from here, as on another host.
    """
    if status.get("closed"):
        return "closed"
    if status["host"] != socket.gethostname():
        return "unknown"
    try:
        if (namespace := status.get("pid_namespace")) is not None and namespace != _namespace():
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


def is_stale(status: Mapping[str, Any]) -> bool:
    """Return whether the status shows an operation in progress but has stopped being updated.

    An idle engine writes no updates, so its status is never stale.
    """
    return status["now"] is not None and time.time() - status["written_at"] > STALE_S


def describe_writer(status: Mapping[str, Any]) -> str:
    """Describe which process wrote a status, when, and whether it is still running."""
    ago_s = max(0.0, time.time() - status["written_at"])
    ago = f"{ago_s:.0f} s" if ago_s < 600 else str(timedelta(seconds=round(ago_s)))
    return (
        f"written {ago} ago by process {status['pid']} on {status['host']}, {_writer_state(status)}"
    )


def _writer_state(status: Mapping[str, Any]) -> str:
    """Return a clause that says whether the process that wrote the status is still running."""
    match liveness(status):
        case "closed":
            return "which has closed the root"
        case "exited":
            holds = "" if status["now"] is None else ": its holds end with their leases"
            return f"which has exited{holds}"
        case "stopped":
            return f"which is suspended (`kill -CONT {status['pid']}` resumes it)"
        case "running" if is_stale(status):
            return (
                "which is running but no longer reports: something blocks its event loop "
                f"(`py-spy dump --pid {status['pid']}`), or it cannot write to this disk"
            )
        case "running":
            return "which is running"
        case _ if is_stale(status):
            return (
                "which no longer reports: it has died or hangs, or the clocks differ; "
                "check the job on its host or in its container"
            )
        case _:
            return "which cannot be checked from here"
