"""`quiesce status ROOT`: show what the root's engine is doing and waiting for."""

from __future__ import annotations

import argparse
import json
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any

import msgspec
from attrs import frozen

from quiesce import watch
from quiesce._costs import STATUS_BYTES
from quiesce._liveness import liveness
from quiesce.cli.command import OK, Command, Failed, answer
from quiesce.cli.locations import path_of, place
from quiesce.fsm.running.execution import Activity
from quiesce.participants.controller.costs import MEANINGS, RESTORE
from quiesce.participants.controller.recoveries import Waiting
from quiesce.storage.disk import durable

LITTLE_BYTES = 2**20
STOPPED = ("exited", "closed")
LABELS = {"held_s": "seconds held", "ends": "rollout runs ended"}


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
    waiting: Waiting | None = None
    interval_s: float | None = None


def _arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce status` to its parser."""
    parser.add_argument("root", help="the trainer's snapshot folder")


def _run(given: argparse.Namespace) -> int:
    """Run `quiesce status`, and return its exit code."""
    root = _root(path_of(given.root))
    path = root / watch.STATUS
    try:
        data = _read(path)
        status = _checked(data)
        lines = [*_no_room(root), *status_lines(status), *_costs(status), watch.writer(data)]
    except FileNotFoundError:
        raise Failed(
            f"no {watch.STATUS} in {root}: no quiesce.Engine has saved or restored there yet"
        ) from None
    except (ValueError, OverflowError, RecursionError) as error:
        # It is written without fsync, so a power cut may leave anything in it.
        raise Failed(
            f"{path} cannot be read ({error!r}): the next save or restore will rewrite it; "
            f"attempts.jsonl has the earlier outcomes"
        ) from error
    answer(given, status, lines)
    return OK


def _read(path: Path) -> dict[str, Any]:
    """Read and validate a status file. Raises OSError or ValueError."""
    data: dict[str, Any] = json.loads(durable.read_file(path, STATUS_BYTES))
    msgspec.convert(data, _Status)
    return data


def trainer_has_stopped(root: Path) -> bool:
    """Return whether the trainer is known to have exited or closed the root."""
    try:
        return liveness(_read(root / watch.STATUS)) in STOPPED
    except (OSError, ValueError, OverflowError, RecursionError):
        return False


def _checked(status: Mapping[str, Any]) -> dict[str, Any]:
    """Return the status with its writer's state added, without activity that has since ended."""
    trainer = liveness(status)
    now, interrupted = (None, status["now"]) if trainer == "exited" else (status["now"], None)
    checked = {**status, "trainer": trainer, "now": now, "interrupted": interrupted}
    if trainer in STOPPED:
        checked["waiting"] = checked["interval_s"] = None
    return checked | {"stale": watch.is_stale(checked)}


def _no_room(root: Path) -> Iterator[str]:
    """Yield a warning if the disk is full, because the status then cannot be updated."""
    if (free_bytes := shutil.disk_usage(root).free) < LITTLE_BYTES:
        left = f"{free_bytes // 1024} kB left"
        yield f"the disk of {root} is full ({left}): this may be an old status"


def _root(given: Path) -> Path:
    """Resolve the root. Any folder with a status file counts, as it may have no snapshot yet."""
    return given if (given / watch.STATUS).exists() else place(given).root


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
        told = {k: v for k, v in last.items() if k not in ("phases", "outcome", "detail") and v}
        facts = ", ".join(f"{name} {fact}" for name, fact in told.items())
        yield f"last: {last['outcome']}{why}" + (f" ({facts})" if facts else "")


def _costs(status: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line for each cost so far, such as `turns redone: 12 (restore 9, sandbox 3)`."""
    costs = status.get("costs") or {}
    for name in MEANINGS:
        parts = [
            f"{key.partition('/')[2]} {_number(count)}"
            for key, count in costs.items()
            if key.startswith(f"{name}/")
        ]
        if parts:
            words = LABELS.get(name, name.replace("_", " "))
            inexact = name == "turns_redone" and f"{name}/{RESTORE}" in costs
            caveat = "; a crash also loses turns that were not counted yet" if inexact else ""
            yield f"{words}: {_number(costs.get(name, 0))} ({', '.join(parts)}){caveat}"


def _number(count: float) -> str:
    """Format an integer as it is, and a float with two decimals."""
    return str(count) if isinstance(count, int) else f"{count:.2f}"


STATUS = Command("status", "show what the trainer is saving or waiting for", _arguments, _run)
