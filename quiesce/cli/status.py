"""`quiesce status ROOT`: show what the root's engine is doing and waiting for."""

from __future__ import annotations

import argparse
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

from quiesce.cli.command import print_result
from quiesce.monitoring.restarts import other_costs, read_restarts, restart_lines
from quiesce.monitoring.status import (
    STATUS,
    describe_writer,
    read_status,
    status_lines,
    with_liveness,
)
from quiesce.participants.controller.reported import MEANINGS, RESTORE
from quiesce.query.locations import OK, Failed, locate, path_of
from quiesce.storage.parts.shared_log import FOLDER as LOG_FOLDER

LITTLE_BYTES = 2**20
LABELS = {"held_s": "seconds held", "ends": "rollout runs ended"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce status` to its parser."""
    parser.add_argument("root", help="the trainer's snapshot folder")


def execute(args: argparse.Namespace) -> int:
    """Run `quiesce status`, and return its exit code."""
    root = _root(path_of(args.root))
    path = root / STATUS
    try:
        data = read_status(path)
        status = with_liveness(data)
        restarts = read_restarts(root)
        status["restarts"] = [restart.totals() for restart in restarts]
        if is_outdated := status["trainer"] == "exited" and (root / LOG_FOLDER).is_dir():
            status["forecast"] = None  # The job's log is newer, and a restart continues from that.
        lines = [
            *_disk_full_warning(root),
            *status_lines(status),
            *(["`quiesce rollouts` lists what a restart will find"] if is_outdated else ()),
            *restart_lines(restarts),
            *_costs(other_costs(status.get("costs") or {}, restarts)),
            describe_writer(data),
        ]
    except FileNotFoundError:
        raise Failed(
            f"no {STATUS} in {root}: no quiesce.Engine has saved or restored there yet"
        ) from None
    except (ValueError, OverflowError, RecursionError) as error:
        # It is written without fsync, so a power cut may leave anything in it.
        raise Failed(
            f"{path} cannot be read ({error!r}): the next save or restore will rewrite it; "
            f"attempts.jsonl has the earlier outcomes"
        ) from error
    print_result(args, status, lines)
    return OK


def _disk_full_warning(root: Path) -> Iterator[str]:
    """Yield a warning if the disk is full, because the status then cannot be updated."""
    if (free_bytes := shutil.disk_usage(root).free) < LITTLE_BYTES:
        left = f"{free_bytes // 1024} kB left"
        yield f"the disk of {root} is full ({left}): this may be an old status"


def _root(path: Path) -> Path:
    """Resolve the root. Any folder with a status file counts, as it may have no snapshot yet."""
    return path if (path / STATUS).exists() else locate(path).root


def _costs(costs: Mapping[str, float]) -> Iterator[str]:
    """Yield a line for each cost so far, such as `turns redone: 12 (restore 9, sandbox 3)`."""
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
