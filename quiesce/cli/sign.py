"""`quiesce sign ROOT`: verify existing snapshots, and sign them."""

from __future__ import annotations

import argparse
from functools import partial

from attrs import asdict

from quiesce.cli.command import (
    add_snapshot,
    key_argument,
    print_lines,
    print_problem,
    print_result,
)
from quiesce.query.locations import OK, REFUSED, USAGE, Failed, opened_root
from quiesce.storage.folder.key import KEY_FILE, MAKE_ONE
from quiesce.storage.folder.maintenance import Signed, sign


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce sign` to its parser."""
    parser.add_argument("root", help="a folder or a URL; stop its trainer first")
    add_snapshot(parser)
    parser.add_argument(
        "--old-key-file",
        dest="old_key",
        type=partial(key_argument, parser),
        metavar="FILE",
        help="when changing keys, the file with the key that signed the snapshots",
    )


def execute(args: argparse.Namespace) -> int:
    """Run `quiesce sign`, and return its exit code."""
    if args.key is None:
        raise Failed(f"no key: set {KEY_FILE} or pass --key-file FILE; {MAKE_ONE}", USAGE)
    results: list[Signed] = []
    with opened_root(args.root, args.snapshot) as (root, only):
        try:
            for result in sign(root, args.key, old_key=args.old_key, only=only):
                results.append(result)
                if result.problem:
                    print_problem(
                        "sign", f"{result.id} is refused and left as it is: {result.problem}"
                    )
                elif not args.json:
                    print_lines(
                        [f"{result.id}: verified, {'' if result.changed else 'already '}signed"]
                    )
        except BlockingIOError as error:
            raise Failed(f"{root.name}: {error.strerror}. Stop the trainer, then sign") from error
    lines = [] if results else [f"{root.name} has no snapshots to sign"]
    print_result(args, [asdict(result) for result in results], lines)
    return REFUSED if any(result.problem for result in results) else OK
