"""`quiesce list ROOT`: list all snapshots, and mark those that `restore()` chooses from."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from typing import Any

from attrs import asdict

from quiesce.cli.command import print_result, warn_if_last_deleted
from quiesce.fsm.ports.outcome import DAMAGED, SnapshotRejected
from quiesce.monitoring.history import SnapshotLog, snapshot_logs
from quiesce.query.locations import OK, explain_os_error, fetched_root, load_catalog
from quiesce.storage.disk import durable
from quiesce.storage.disk.paths import is_root
from quiesce.storage.folder.access import sign_command
from quiesce.storage.folder.maintenance import Catalog, CatalogEntry, utc
from quiesce.storage.folder.reader import check_files, read_manifest
from quiesce.storage.folder.root import read_identity
from quiesce.storage.format.manifest import SIGN_COMMAND, check_root
from quiesce.storage.format.names import MANIFEST
from quiesce.util.logs import counted
from quiesce.util.parsing import format_size

TAKEN = "<- restore() takes this one"
# For a snapshot whose files are not checked: the local copy of a bucket may have only the manifest,
# and a large snapshot takes minutes to read.
TAKEN_IF_INTACT = f"{TAKEN}, if it is intact (quiesce verify)"
CHECKED_BYTES = 4 << 30
REFUSED = "<- restore() refuses this one"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce list` to its parser."""
    parser.add_argument("root", help="a folder, or a URL such as s3://bucket/run7")


def execute(args: argparse.Namespace) -> int:
    """Run `quiesce list`, and return its exit code."""
    with fetched_root(args.root, args.key, "none") as where:
        found = load_catalog(where.require_root(), args.key)
        logs = snapshot_logs(found.root)
        listed = [entry(found, snapshot, logs) for snapshot in found.snapshots]
        mark = _check_newest(found, listed, args.key)
        mark = mark.replace(SIGN_COMMAND, sign_command(where.name))
        print_result(args, listed, _lines(where.name, listed, mark))
        warn_if_last_deleted("list", found.root)
    return OK


def _check_newest(found: Catalog, listed: list[dict[str, Any]], key: bytes | None) -> str:
    """Check the newest snapshot's files, and return a note on whether a restore would accept it.

    `listed` has one dict per snapshot. A rejection is stored in that snapshot's `problem` key.
    """
    facts = next((facts for facts in listed if facts["newest_on_line"]), None)
    if facts is None:
        return ""
    snapshot = found.root / facts["id"]
    try:
        manifest = read_manifest(snapshot, key)
        if is_root(found.root):
            check_root(manifest, read_identity(found.root))
        only_manifest = manifest.files and durable.names_in(snapshot) == [MANIFEST]
        if only_manifest or facts["size_bytes"] > CHECKED_BYTES:
            return TAKEN_IF_INTACT
        check_files(snapshot, manifest)
    except OSError as error:
        if durable.exists(snapshot):
            return f"{REFUSED}; {explain_os_error(error)}"
    except SnapshotRejected as error:
        if durable.exists(snapshot):  # otherwise retention has just deleted it
            facts["problem"] = f"{error.what}: {error.why}"
            return "; ".join(filter(None, (REFUSED, _advice(error, listed))))
    return TAKEN


def _advice(error: SnapshotRejected, listed: list[dict[str, Any]]) -> str:
    """Return advice on what to do about the rejected snapshot."""
    if error.way_out != DAMAGED:
        return error.way_out
    if any(facts["on_line"] and facts["problem"] is None for facts in listed):
        return "restore(if_bad='older') tries the ones before it"
    return "put an intact copy in its place"


def entry(found: Catalog, snapshot: CatalogEntry, logs: dict[str, SnapshotLog]) -> dict[str, Any]:
    """Return what `quiesce list --json` prints for one snapshot.

    The key `durable` is True if the snapshot is known to be safely on disk, and otherwise None.
    """
    logged = logs.get(snapshot.id, SnapshotLog())
    return asdict(snapshot.summary) | {
        "on_line": snapshot.left is None,
        "newest_on_line": snapshot.id == found.newest,
        "left": left(snapshot),
        "durable": True if snapshot.durable or logged.durable else None,
        "restored_at": None if logged.restored_s is None else utc(logged.restored_s),
    }


def left(snapshot: CatalogEntry) -> dict[str, Any] | None:
    """Return why and when the snapshot was abandoned, or None if a restore may choose it."""
    if snapshot.left is None:
        return None
    since = None if snapshot.left.since_s is None else utc(snapshot.left.since_s)
    return {
        "reason": snapshot.left.why.name.lower(),
        "since": since,
        "to": snapshot.left.to,
        "text": str(snapshot.left),
    }


def _lines(root: str, listed: list[dict[str, Any]], mark: str) -> Iterator[str]:
    """Yield a line of output for each snapshot. `mark` is appended to the newest one's."""
    if not listed:
        yield f"no published snapshot below {root}"
    for facts in listed:
        fields = "  ".join(_format_fields(facts, mark))
        yield f"{'*' if facts['on_line'] else ' '} {facts['id']}  {fields}"
    if listed:
        yield "* the current line, which restore() chooses from"


def _format_fields(facts: dict[str, Any], mark: str) -> Iterator[str]:
    """Yield the fields of one snapshot's line of output.

    `mark` is a note on what a restore would do, and is added only for the newest snapshot.
    """
    if facts["problem"] is not None:
        yield f"refused: {facts['problem']}"
    else:
        yield f"step {facts['anchor']['step']}" if facts["anchor"] else "no anchor"
        yield facts["created_at"]
        yield f"{format_size(facts['size_bytes'])} in {counted(facts['files'], 'file')}"
        yield from (f"{name} {count}" for name, count in facts["counts"].items() if count)
    if facts["durable"]:
        yield "durable"
    if facts["restored_at"]:
        yield f"verified and restored {facts['restored_at']}"
    if facts["left"]:
        yield facts["left"]["text"]
    if facts["newest_on_line"]:
        yield mark
