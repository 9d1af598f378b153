"""`quiesce status ROOT`: what the engine of a root is doing, and what it waits for."""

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
from quiesce.cli.command import OK, Command, Failed, answer
from quiesce.cli.places import place
from quiesce.fsm.running.drive import Activity
from quiesce.storage.disk import durable

LITTLE_BYTES = 2**20
LIMIT_BYTES = 64 << 20


@frozen
class _Last:
    outcome: str
    detail: str | None = None


@frozen
class _Status:
    """What has to be in a `status.json`; there may be more."""

    pid: Annotated[int, msgspec.Meta(gt=0, lt=1 << 31)]
    host: str
    written_at: float
    now: Activity | None
    last: _Last | None


def _arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("root", type=Path)


def _run(given: argparse.Namespace) -> int:
    root = _root(given.root)
    path = root / watch.STATUS
    try:
        data: Any = json.loads(durable.read_file(path, LIMIT_BYTES))
        msgspec.convert(data, _Status)
        lines = [*_no_room(root), *status_lines(data), watch.writer(data)]
    except FileNotFoundError:
        raise Failed(
            f"no {watch.STATUS} in {root}: no quiesce.Engine has saved or restored there yet"
        ) from None
    except (ValueError, OverflowError, RecursionError) as error:
        # For people, written without fsync: a power cut may leave anything in it.
        raise Failed(
            f"{path} cannot be read ({error!r}): the next engine of this root writes it anew, "
            f"attempts.jsonl has what ended before"
        ) from error
    answer(given, data, lines)
    return OK


def _no_room(root: Path) -> Iterator[str]:
    """On a full disk the status stays what it was."""
    if (free_bytes := shutil.disk_usage(root).free) < LITTLE_BYTES:
        left = f"{free_bytes // 1024} kB left"
        yield f"the disk of {root} is full ({left}): this may be an old status"


def _root(given: Path) -> Path:
    """A folder with a status is good enough: an engine may have no snapshot to show yet."""
    return given if (given / watch.STATUS).exists() else place(given).root


def status_lines(status: Mapping[str, Any]) -> Iterator[str]:
    """`status.json` for people: what goes on, since when, waiting for whom, and what is next."""
    now, last = status["now"], status["last"]
    if now is None:
        yield "nothing is going on"
    else:
        yield f"{now['label']}: {now['state']} ({now['step']}) for {now['since_s']:.1f} s"
        for name, awaited in now["waiting"].items():
            yield f"  waiting for {name}" + (f": {', '.join(awaited)}" if awaited else "")
        if now["left_s"] is not None:
            yield f"  at the deadline, in {now['left_s']:.1f} s: {now['then']}"
    if last is not None:
        why = f": {last['detail']}" if last.get("detail") else ""
        told = {k: v for k, v in last.items() if k not in ("phases", "outcome", "detail") and v}
        facts = ", ".join(f"{name} {fact}" for name, fact in told.items())
        yield f"last: {last['outcome']}{why} ({facts})"


STATUS = Command(
    "status", "what the engine of a root is doing, and what it waits for", _arguments, _run
)
