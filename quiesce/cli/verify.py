"""`quiesce verify`: check every digest of a snapshot, and every reference between its parts."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from quiesce.cli.command import (
    add_snapshot,
    print_json,
    print_lines,
    print_problem,
    warn_if_last_deleted,
)
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.query.locations import OK, REFUSED, Failed, RootLocation, fetched_root
from quiesce.storage.disk import durable
from quiesce.storage.folder.access import exposure_warning, infer_access
from quiesce.storage.folder.reader import describe_strays
from quiesce.storage.format import names
from quiesce.util.logs import counted


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce verify` to its parser."""
    parser.add_argument(
        "path", help="a snapshot, or a root (folder or URL) to check all of its snapshots"
    )
    add_snapshot(parser)


def execute(args: argparse.Namespace) -> int:
    """Run `quiesce verify`, and return its exit code."""
    with fetched_root(args.path, args.key, "all", args.snapshot) as where:
        return _verify(args, where)


def _verify(args: argparse.Namespace, where: RootLocation) -> int:
    """Verify the snapshots at `where`, print the results, and return the exit code."""
    wrong = where.snapshot is None and warn_if_last_deleted("verify", where.root)
    # Without a key, an intact snapshot may still have been written by another user.
    others = (
        "" if args.key else exposure_warning(where.root, infer_access(where.root), signed=False)
    )
    if others:
        print_problem("verify", others)
    verdicts = []
    for verdict in _verdicts(where, args.key):
        verdicts.append(verdict)
        if verdict["problem"] is not None:
            print_problem("verify", verdict["problem"])
        elif not args.json:
            print_lines(_lines(verdict))
    if not verdicts:
        raise Failed(f"no published snapshot below {where.name}: see quiesce status {where.name}")
    if args.json:
        print_json(verdicts[0] if where.snapshot else verdicts)
    return REFUSED if wrong or any(verdict["problem"] is not None for verdict in verdicts) else OK


def _verdicts(where: RootLocation, key: bytes | None) -> Iterator[dict[str, Any]]:
    """Verify the named snapshot, or each one in the root, and yield the results."""
    if where.snapshot is not None:
        yield _verdict(where.root / where.snapshot, key)
        return
    for snapshot in filter(names.is_snapshot, durable.names_in(where.root)):
        verdict = _verdict(where.root / snapshot, key)
        # A snapshot that retention deleted while it was being read is not reported as damaged.
        if verdict["problem"] is None or durable.exists(where.root / snapshot):
            yield verdict


def _verdict(folder: Path, key: bytes | None) -> dict[str, Any]:
    """Verify one snapshot, and return the result, whose `problem` is None if it is intact."""
    # Imported here because it loads every participant, which would slow other subcommands.
    from quiesce.query import inspection

    try:
        return inspection.verify(folder, key) | {"problem": None}
    except SnapshotRejected as error:
        return {"id": folder.name, "problem": str(error)}


def _lines(verdict: dict[str, Any]) -> Iterator[str]:
    """Yield the lines of output for a snapshot that passed verification."""
    files = counted(verdict["files"], "file")
    yield f"{verdict['id']}: intact; {files}, {verdict['size_bytes']} bytes"
    if verdict.get("strays"):
        yield f"  {describe_strays(verdict['strays'])}"
    for name, count in verdict["references"].items():
        yield f"  {name} references: {count} checked, none missing"
