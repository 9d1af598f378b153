"""`quiesce prune ROOT`: delete old or abandoned snapshots manually."""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from quiesce.cli.command import age_s, at_least, print_problem, print_result
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.query.locations import INTERRUPTED, OK, REFUSED, USAGE, Failed, load_catalog, root_of
from quiesce.storage.folder.maintenance import Pruned, PruneRule, prune, would_prune
from quiesce.util.parsing import format_size


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce prune` to its parser."""
    parser.add_argument("root", help="the snapshot root; stop its trainer first")
    parser.add_argument(
        "--keep",
        type=at_least(1),
        metavar="N",
        help="keep the newest N snapshots that restore() chooses from, and delete the older ones",
    )
    parser.add_argument(
        "--older-than",
        type=age_s,
        metavar="AGE",
        help="with --keep: delete only snapshots older than AGE, such as 7d",
    )
    parser.add_argument(
        "--left",
        type=age_s,
        metavar="AGE",
        help="delete the snapshots that were abandoned at least AGE ago by restoring an older one "
        "(0s deletes all of them; by default they are kept)",
    )
    parser.add_argument("--dry-run", action="store_true", help="only list what would be deleted")


def execute(args: argparse.Namespace) -> int:
    """Run `quiesce prune`, and return its exit code."""
    rule = _rule(args)
    root = root_of(args.root)
    load_catalog(
        root, args.key
    )  # Report damaged lineage records clearly, before the lock is taken.
    do = would_prune if args.dry_run else prune
    try:
        pruned = do(root, rule, time.time(), key=args.key)
    except SnapshotRejected as error:
        raise Failed(
            "nothing is deleted, because the newest snapshot fails verification and you may need "
            f"an older one. The error is: {error}. restore(if_bad='older') sets the bad snapshot "
            "aside and tries an older one"
        ) from error
    except BlockingIOError as error:
        raise Failed(
            f"{root}: {error.strerror}. A running engine prunes by itself (keep_latest). To prune "
            "by hand, stop that process first. --dry-run works while it runs"
        ) from error
    except KeyboardInterrupt:
        why = "interrupted: the remaining snapshots are intact; run the command again to finish"
        raise Failed(why, INTERRUPTED) from None
    print_result(args, _facts(args, root, pruned), _lines(args, root, pruned))
    bad = [snapshot for snapshot in pruned if snapshot.problem]
    for snapshot in bad:
        print_problem("prune", f"{snapshot.seen.id}: {snapshot.problem}")
    return REFUSED if bad else OK


def _rule(args: argparse.Namespace) -> PruneRule:
    """Build the rule for what to delete. Raises `Failed` if the options do not give one."""
    if args.keep is None and args.older_than is not None:
        raise Failed("--older-than needs --keep N; for abandoned snapshots, use --left", USAGE)
    if args.keep is None and args.left is None:
        raise Failed("choose what to delete with --keep N or --left AGE", USAGE)
    return PruneRule(args.keep, args.older_than or 0.0, args.left)


def _facts(args: argparse.Namespace, root: Path, pruned: list[Pruned]) -> dict[str, Any]:
    """Return the --json output, with the deleted snapshots and the bytes freed."""
    return {
        "root": str(root),
        "dry_run": args.dry_run,
        "deleted": [
            {
                "id": snapshot.seen.id,
                "created_at": snapshot.seen.summary.created_at,
                "size_bytes": snapshot.size_bytes,
                "left": None if snapshot.seen.left is None else str(snapshot.seen.left),
                "problem": snapshot.problem,
            }
            for snapshot in pruned
        ],
        "freed_bytes": sum(snapshot.size_bytes for snapshot in pruned),
    }


def _lines(args: argparse.Namespace, root: Path, pruned: list[Pruned]) -> Iterator[str]:
    """Yield the text output, with a line for each deleted snapshot and the space freed."""
    done = "would delete" if args.dry_run else "deleted"
    for snapshot in pruned:
        if snapshot.problem is None:
            why = f", {snapshot.seen.left}" if snapshot.seen.left else ""
            yield f"{done} {snapshot.seen.id}, {format_size(snapshot.size_bytes)}{why}"
    if not pruned:
        yield f"nothing to delete below {root} (see quiesce list {root})"
    freed = format_size(sum(snapshot.size_bytes for snapshot in pruned))
    yield f"{'would free' if args.dry_run else 'freed'} {freed}"
