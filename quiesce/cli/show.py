"""`quiesce show`: describe a snapshot, or explain why `restore()` would not choose it."""

from __future__ import annotations




from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from quiesce.cli.command import files
from quiesce.participants.gym.protocol import wire
from quiesce.storage.folder.reader import described



import argparse
import os
from collections.abc import Callable
from pathlib import Path

from quiesce.cli.locations import looked_into
from quiesce.cli.command import OK, USAGE, Command, Failed, answer
from quiesce.cli.list_snapshots import entry
from quiesce.cli.locations import (
    RootLocation,
    add_snapshot,
    path_of,
    place,
    say_if_taken_away,
    surveyed,
)

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.history import told_of_snapshots
from quiesce.storage.folder.maintenance import Catalog, CatalogEntry
from quiesce.storage.folder.reader import verify_aside

# --------------------------------------------------------------------------------------------------
# Formats the description of a snapshot as the lines that `quiesce show` prints.


MOST_NAMED = 10


def lines(shown: Mapping[str, Any], *, whole: bool = False) -> Iterator[str]:
    """Format the result of `inspection.show`. With `whole`, name every rollout that starts over."""
    fence, anchor = shown["fence"], shown["anchor"]
    yield f"{shown['id']}  written {shown['created_at']}"
    yield f"  by incarnation {fence['incarnation']} of root {fence['root']}"
    yield f"  went on from {shown['parent'] or 'nothing'}"
    yield f"  trainer checkpoint: {'none' if anchor is None else 'step ' + str(anchor['step'])}"
    yield f"  {files(shown['files'])}, {shown['size_bytes']} bytes"
    if shown.get("strays"):
        yield f"  {described(shown['strays'])}"
    for name, part in shown["parts"].items():
        yield f"{name} (format {shown['formats'].get(name)})"
        for key, value in part.items():
            yield from _indented(key, value)
    if shown["refused"]:
        yield f"a restore refuses it: {shown['refused']}"
    if not_started := shown.get("not_started"):
        yield f"not started yet: {len(not_started)}"
    if shown["starts_over"]:
        yield from _starting_over(shown["starts_over"], whole=whole)


def _starting_over(reasons: Mapping[str, str], *, whole: bool) -> Iterator[str]:
    """Yield the lines about rollouts that start over. `reasons` is keyed by rollout id."""
    yield f"start over after a restore: {len(reasons)}"
    if whole or len(reasons) <= MOST_NAMED:
        yield from (f"  {rollout}: {wire.explained(reason)}" for rollout, reason in reasons.items())
        return
    for reason, count in Counter(reasons.values()).most_common():
        yield f"  {count}: {wire.explained(reason)}"
    yield "  (--all names each of them)"


def _indented(key: str, value: Any) -> Iterator[str]:
    """Yield an indented `key: value` line or, for a mapping, its size and a line per entry."""
    if not isinstance(value, Mapping):
        yield f"  {key}: {value}"
        return
    yield f"  {key}: {len(value)}"
    for name, fact in value.items():
        said = fact
        if isinstance(fact, Mapping):
            said = ", ".join(f"{k} {v}" for k, v in fact.items() if v is not None)
        yield f"    {name}: {said}"


# --------------------------------------------------------------------------------------------------
# `quiesce show`: describe a snapshot, or explain why `restore()` would not choose it.


Verify = Callable[[Path, bytes | None], object]


def _arguments(parser: argparse.ArgumentParser) -> None:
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


def _run(given: argparse.Namespace) -> int:
    """Run `quiesce show`, and return its exit code."""
    if given.path is None and not given.why_not:
        raise Failed("name a snapshot, or a root (see quiesce show --help)", USAGE)
    # Imported here because it loads every participant, which would slow other subcommands.
    from quiesce import inspection

    if given.why_not is not None:
        return _why_not(given, inspection.verify)
    with looked_into(given.path, given.key, "newest", given.snapshot) as where:
        if where.snapshot is None:
            say_if_taken_away("show", where.root)
        snapshot = where.snapshot or _newest(where, given.key)
        shown = inspection.show(where.root / snapshot, given.key)
        answer(given, shown, lines(shown, whole=given.all))
    return OK


def _newest(where: RootLocation, key: bytes | None) -> str:
    """Return the id of the snapshot that a restore would choose. Raises `Failed` if none."""
    found, root = surveyed(where.root, key), where.name
    if found.newest:
        return found.newest
    if found.snapshots:
        raise Failed(f"{root} has no snapshot on the current line: see quiesce list {root}")
    raise Failed(f"no published snapshot below {root}: see quiesce status {root}")


def _why_not(given: argparse.Namespace, verify: Verify) -> int:
    """Run `quiesce show --why-not` for a snapshot's URL, path or id, and return the exit code."""
    named = given.why_not or given.snapshot
    if "://" in (given.path or named):
        url, snapshot = (given.path, named) if given.path else (named, None)
        with looked_into(url, given.key, "newest", snapshot) as where:
            return _explain(given, where, verify)
    # This join covers all three forms: `ROOT --why-not ID`, `--why-not PATH` and `PATH --why-not`.
    path = path_of("." if given.path is None else given.path) / os.path.expanduser(named or "")
    if path.name.startswith("quarantine_") and path.is_dir():
        whole = f"all of its bytes are right; quiesce adopt {path.parent} {path.name}"
        why = f"put aside: {_refused(verify_aside, path, given.key) or whole}"
        answer(given, {"id": path.name, "why_not": why}, [f"{path.name}: {why}"])
        return OK
    return _explain(given, place(path), verify)


def _explain(given: argparse.Namespace, where: RootLocation, verify: Verify) -> int:
    """Print whether a restore would choose this snapshot and why, and return the exit code."""
    if where.snapshot is None:
        raise Failed(
            f"--why-not asks about one snapshot: name its id (see quiesce list {where.name})"
        )
    found = surveyed(where.root, given.key)
    snapshot = found.of(where.snapshot)
    refused = _refused(verify, where.root / snapshot.id, given.key)
    why = _why(found, snapshot, refused)
    told = told_of_snapshots(where.root)
    data = entry(found, snapshot, told) | {"why_not": why, "refused": refused}
    answer(given, data, [f"{snapshot.id}: {why}"])
    return OK


def _refused(verify: Verify, snapshot: Path, key: bytes | None) -> str | None:
    """Return why every restore would reject the snapshot, or None if it passes verification."""
    try:
        verify(snapshot, key)
    except SnapshotRejected as error:
        return error.reason
    return None


def _why(found: Catalog, snapshot: CatalogEntry, refused: str | None) -> str:
    """Return a sentence that says whether a restore would choose this snapshot, and why."""
    then = f", and refused: {refused}" if refused else ""
    if snapshot.left is not None:
        return f"{snapshot.left}{then}"
    if newer := found.eligible.index(snapshot.id):
        return f"on the current line, {newer} before the newest, {found.eligible[0]}{then}"
    if refused:
        return f"the newest of the current line, but refused: {refused}"
    return "the newest of the current line: restore() takes it"


SHOW = Command(
    "show",
    "describe a snapshot: its contents, its writer, and which rollouts resume or start over",
    _arguments,
    _run,
    signed=True,
)
