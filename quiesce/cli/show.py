"""`quiesce show`: describe a snapshot, or explain why `restore()` would not choose it."""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable
from pathlib import Path

from quiesce.cli.command import add_snapshot, print_result, warn_if_last_deleted
from quiesce.cli.list_snapshots import entry
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.monitoring.history import snapshot_logs
from quiesce.query.locations import (
    OK,
    USAGE,
    Failed,
    RootLocation,
    fetched_root,
    load_catalog,
    locate,
    path_of,
)
from quiesce.storage.folder.maintenance import Catalog, CatalogEntry
from quiesce.storage.folder.reader import verify_any_name

Verify = Callable[[Path, bytes | None], object]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce show` to its parser."""
    parser.add_argument(
        "path",
        nargs="?",
        help="a snapshot, or a root (folder or URL) to show the one that restore() would choose",
    )
    add_snapshot(parser)
    parser.add_argument(
        "--why-not",
        nargs="?",
        const="",
        metavar="ID_OR_PATH",
        help="explain why restore() would not choose this snapshot",
    )
    parser.add_argument("--all", action="store_true", help="list every rollout that starts over")


def execute(args: argparse.Namespace) -> int:
    """Run `quiesce show`, and return its exit code."""
    if args.path is None and not args.why_not:
        raise Failed(
            "give the path of a snapshot or of a snapshot root (see quiesce show --help)", USAGE
        )
    # Imported here because it loads every participant, which would slow other subcommands.
    from quiesce.query import inspection

    if args.why_not is not None:
        return _why_not(args, inspection.verify)
    with fetched_root(args.path, args.key, "newest", args.snapshot) as where:
        if where.snapshot is None:
            warn_if_last_deleted("show", where.root)
        snapshot = where.snapshot or _newest(where, args.key)
        shown = inspection.show(where.root / snapshot, args.key)
        print_result(args, shown, inspection.lines(shown, whole=args.all))
    return OK


def _newest(where: RootLocation, key: bytes | None) -> str:
    """Return the id of the snapshot that a restore would choose. Raises `Failed` if none."""
    found, root = load_catalog(where.root, key), where.name
    if found.newest:
        return found.newest
    if found.snapshots:
        raise Failed(
            f"{root} has no snapshot that a restore would use. See quiesce list {root} "
            "for why it ignores each one"
        )
    raise Failed(f"no published snapshot below {root}: see quiesce status {root}")


def _why_not(args: argparse.Namespace, verify: Verify) -> int:
    """Run `quiesce show --why-not` for a snapshot's URL, path or id, and return the exit code."""
    named = args.why_not or args.snapshot
    if "://" in (args.path or named):
        url, snapshot = (args.path, named) if args.path else (named, None)
        with fetched_root(url, args.key, "newest", snapshot) as where:
            return _explain(args, where, verify)
    # This join covers all three forms: `ROOT --why-not ID`, `--why-not PATH` and `PATH --why-not`.
    path = path_of("." if args.path is None else args.path) / os.path.expanduser(named or "")
    if path.name.startswith("quarantine_") and path.is_dir():
        intact = f"it is intact; to use it, run quiesce adopt {path.parent} {path.name}"
        why = f"put aside: {_refused(verify_any_name, path, args.key) or intact}"
        print_result(args, {"id": path.name, "why_not": why}, [f"{path.name}: {why}"])
        return OK
    return _explain(args, locate(path), verify)


def _explain(args: argparse.Namespace, where: RootLocation, verify: Verify) -> int:
    """Print whether a restore would choose this snapshot and why, and return the exit code."""
    if where.snapshot is None:
        raise Failed(
            f"--why-not needs the id of the snapshot to explain (see quiesce list {where.name})"
        )
    found = load_catalog(where.root, args.key)
    snapshot = found.of(where.snapshot)
    refused = _refused(verify, where.root / snapshot.id, args.key)
    why = _why(found, snapshot, refused)
    logs = snapshot_logs(where.root)
    data = entry(found, snapshot, logs) | {"why_not": why, "refused": refused}
    print_result(args, data, [f"{snapshot.id}: {why}"])
    return OK


def _refused(verify: Verify, snapshot: Path, key: bytes | None) -> str | None:
    """Return why every restore would reject the snapshot, or None if it passes verification."""
    try:
        verify(snapshot, key)
    except SnapshotRejected as error:
        return error.reason
    return None


def _why(found: Catalog, snapshot: CatalogEntry, refused: str | None) -> str:
    """Return a sentence that says whether a restore would choose this snapshot, and why.

    `refused` is why the snapshot failed verification, or None if it passed.
    """
    then = f", and refused: {refused}" if refused else ""
    if snapshot.left is not None:
        return f"{snapshot.left}{then}"
    if newer := found.eligible.index(snapshot.id):
        return f"on the current line, {newer} before the newest, {found.eligible[0]}{then}"
    if refused:
        return f"the newest of the current line, but refused: {refused}"
    return "the newest of the current line: restore() takes it"
