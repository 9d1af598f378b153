"""The arguments and lookups shared by the commands that read rollouts."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING

from quiesce.cli.command import print_problem
from quiesce.participants.histories.found import StoredHistory
from quiesce.query.locations import Failed
from quiesce.util.parsing import suggestion
from quiesce.util.secrets import redacted_url

if TYPE_CHECKING:
    from quiesce.query.search import Search

__all__ = ["StoredHistory", "add_source", "find_run", "newest_runs", "search"]

MOST_COMPARED = 10_000  # the most ids to search for a suggestion; more would take seconds


def add_source(parser: argparse.ArgumentParser) -> None:
    """Add the `root` and `--snapshot` arguments, which say where to read rollouts from.

    The `Command` must have `signed=True`, because reading a snapshot may need the signing key.
    """
    parser.add_argument(
        "root", help="a root (or its URL), a snapshot, or a folder or file of kept rollouts"
    )
    parser.add_argument(
        "--snapshot",
        metavar="ID",
        help="only this snapshot, such as 2-5 (default: the one that restore() takes, and the "
        "kept rollouts)",
    )


def search(args: argparse.Namespace, *, with_rows: bool = False) -> Search:
    """Return a `Search` of the rollouts that the arguments point to.

    `Search.saved` lists the rollouts as the snapshot has them, even if they have ended since.
    """
    # Imported here because it loads every participant, which other commands do not need.
    from quiesce.query.search import Search

    warn = partial(print_problem, args.command.name)
    return Search(args.root, args.snapshot, args.key, warn, forkable=with_rows)


def newest_runs(args: argparse.Namespace) -> Iterator[StoredHistory]:
    """Yield the newest run of each rollout."""
    return search(args).newest()


def find_run(
    args: argparse.Namespace, rollout_id: str, *, with_rows: bool = False
) -> StoredHistory:
    """Return one run: the newest for `p7_g2`, or run 1 for `p7_g2@1`. Raises `Failed`."""
    source = search(args, with_rows=with_rows)
    if (history := source.one(rollout_id)) is not None:
        return history
    ids = [run.head.rollout_id for run in source.runs()]
    if rollout_id in ids:
        raise Failed(f"the archived record of {rollout_id!r} is damaged, or was deleted just now")
    near = suggestion(rollout_id, ids) if len(ids) <= MOST_COMPARED else ""
    root = redacted_url(args.root) if "://" in args.root else args.root
    where = root if args.snapshot is None else f"{root} --snapshot {args.snapshot}"
    raise Failed(f"no rollout {rollout_id!r}{near} (see quiesce rollouts {where} --all)")
