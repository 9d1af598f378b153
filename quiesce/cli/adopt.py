"""`quiesce adopt ROOT FOLDER`: give a copied or renamed snapshot folder its original name."""

from __future__ import annotations

import argparse

from attrs import asdict

from quiesce.cli.command import print_result
from quiesce.query.locations import OK, USAGE, Failed, root_of
from quiesce.storage.folder.maintenance import rename_back
from quiesce.storage.format.names import long_id


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce adopt` to its parser."""
    parser.add_argument("root", help="the snapshot root; stop its trainer first")
    parser.add_argument("folder", help="the name or path of the folder to rename, inside the root")


def execute(args: argparse.Namespace) -> int:
    """Run `quiesce adopt`, and return its exit code."""
    root = root_of(args.root)
    if not args.folder.strip():
        raise Failed("the name of the folder to adopt is empty: is a variable unset?", USAGE)
    folder = args.folder if (root / args.folder).exists() else long_id(args.folder)
    adopted = rename_back(root, folder, args.key)
    print_result(args, asdict(adopted), [str(adopted)])
    return OK
