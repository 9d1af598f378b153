"""Reads the status file that an engine writes, and formats it as text."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any

import msgspec
from attrs import frozen

from quiesce.fsm.running.execution import Activity
from quiesce.monitoring import watch
from quiesce.monitoring.costs import STATUS_BYTES
from quiesce.monitoring.forecast import Forecast
from quiesce.monitoring.watch import liveness
from quiesce.participants.controller.recoveries import Waiting
from quiesce.storage.disk import durable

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
        return liveness(read_status(root / watch.STATUS)) in STOPPED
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
    return checked | {"stale": watch.is_stale(checked)}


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
