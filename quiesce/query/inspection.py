"""Inspects a snapshot without restoring it, for `quiesce show` and `quiesce verify`.

Each participant's `inspect` describes its own files. Three keys of its result link the parts:

- `_has`, {kind: names}, lists what the part contains.
- `_needs`, {kind: {name: owner}}, lists what some part must contain.
- `_live` lists the owners that are still live. If any part has this key, the needs of all other
  owners are ignored, because a restore drops them.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from importlib import metadata
from pathlib import Path
from typing import Any

from attrs import asdict

from quiesce.fsm.ports.outcome import InvariantError, SnapshotRejected, left_out
from quiesce.fsm.ports.participant import Participant
from quiesce.fsm.ports.store import SavedPart
from quiesce.participants.controller import restoring
from quiesce.participants.controller.loader import ListPosition
from quiesce.participants.controller.logged_runs import logged_runs
from quiesce.participants.controller.participant import Controller, check_index
from quiesce.participants.controller.restoring import ControllerState
from quiesce.participants.controller.state import Found, Loaded
from quiesce.participants.data_plane.participant import (
    CAPTURE_ROW,
    TRAINING_ROW,
    DataPlanePart,
    check_counts,
)
from quiesce.participants.gym.participant import Gym
from quiesce.participants.gym.protocol import merge, wire
from quiesce.participants.gym.protocol.log_keys import LOGGED_FACT, SESSION
from quiesce.participants.local.participant import LocalRollouts
from quiesce.participants.transfer_queue.contents import inspect as transfer_queue_part
from quiesce.storage.disk import durable
from quiesce.storage.disk.paths import resolve_user_path
from quiesce.storage.folder.reader import (
    ROWS_DAMAGED,
    check_files,
    describe_strays,
    open_snapshot,
    read_manifest,
    strays_in,
    strays_in_part,
    verify_snapshot,
)
from quiesce.storage.folder.root import read_identity
from quiesce.storage.format.manifest import Manifest, check_formats, check_root
from quiesce.storage.format.names import MANIFEST
from quiesce.util.logs import counted

Parts = Mapping[str, Mapping[str, Any]]
GROUP = "quiesce.participants"  # the entry point group in which plugins register
# The built-in participants, by part name. The data plane's files show whether TransferQueue wrote
# them.
OURS: dict[str, type[Participant]] = {
    "gym": Gym,
    "controller": Controller,
    "data_plane": DataPlanePart,
    "local_rollouts": LocalRollouts,
}
# Paths that only the built-in participants write. A third-party participant may use the same name.
OUR_FILES = {
    "gym": re.compile(r"gym/(agent|policy|resource)/"),
    "controller": re.compile(r"controller/(index\.json|bookkeeping[.-]|records-)"),
    "data_plane": re.compile(r"data_plane/(train|capture|transfer_queue|records-)"),
    "local_rollouts": re.compile(r"local_rollouts/schedule\.json"),
}
Inspect = Callable[[SavedPart], Mapping[str, Any]]
LOG_FILES = "train_lines", "records-"
MISSING_SHOWN = 10
NOT_UNDERSTOOD = "no plugin here understands it"
NOT_INSPECTED = "not inspected: its plugin could load the stray files in its folder"
MOST_NAMED = 10


# -- predicting a restore, to find parts that are intact but inconsistent ------------------------
# It runs the restore's own functions on what the snapshot's files record about each server.


def rehearse(manifest: Manifest, parts: Parts) -> Mapping[str, str]:
    """Return, by rollout id, why restoring this snapshot would restart a rollout from scratch."""
    return predict_restore(manifest, parts).started_over


def predict_restore(manifest: Manifest, parts: Parts) -> Loaded:
    """Return what a restore does with each rollout, as far as the snapshot alone can tell.

    Args:
        parts: A summary of what each component saved, by name. A plugin may use a built-in name
            such as "gym", so the usual keys may be missing.

    Raises:
        SnapshotRejected: A participant's `restore` would refuse. The error says which, and why.
    """
    rows = parts.get("data_plane", {})
    if "_has" in rows:
        check_counts(manifest.id, manifest.facts.get("data_plane", {}), rows)
    who = "gym"
    try:
        gym = _logged_runs(manifest, parts) if is_logged(manifest) else _gym(manifest, parts)
        who = "controller"
        check_index(manifest.facts.get(who, {}), parts.get(who, {}))
        if (state := parts.get(who, {}).get("_state")) is not None:
            loaded = _controller(manifest, state, gym, rows.get("_has"))
            return loaded if gym or "gym" not in manifest.formats else Loaded()
    except (ValueError, InvariantError) as error:
        raise SnapshotRejected(manifest.id, who, str(error)) from error
    return Loaded(started_over=gym.get("_restarts", {}))


def is_logged(manifest: Manifest) -> bool:
    """Return whether this is a snapshot of a job, whose servers have their state in its log."""
    return LOGGED_FACT in manifest.facts.get("gym", {})


def _logged_runs(manifest: Manifest, parts: Parts) -> dict[str, Any]:
    rows = parts.get("data_plane", {})
    if (state := parts.get("controller", {}).get("_state")) is None or "_journals" not in rows:
        return {}
    plane = {"_capture": rows["_has"][CAPTURE_ROW]}
    return logged_runs(state.ledger, rows["_journals"], plane, left_out(manifest.facts))


def _gym(manifest: Manifest, parts: Parts) -> dict[str, Any]:
    """Predict what the agent, tool and policy servers report after a restore, or {} if unknown."""
    if (reports := parts.get("gym", {}).get("_reports")) is None:
        return {}
    files = [entry for entry in manifest.files if entry.path.startswith("gym/")]
    return merge.restore_facts(reports, merge.SavedFacts.read(manifest.facts, files))


def _controller(
    manifest: Manifest, state: ControllerState, gym: dict[str, Any], has: Mapping[str, Any] | None
) -> Loaded:
    """Simulate restoring the rollout controller, and return what happens to each rollout.

    Args:
        gym: What the agent, tool and policy servers would report after the restore.
        has: The keys of the snapshot's training rows and per-call token rows, by kind. None means
            that the rows are stored elsewhere, and are assumed to exist.
    """
    anchor, entries = manifest.anchor, state.ledger.entries()
    expected = {
        CAPTURE_ROW: [key for keys in gym.get("_rows", {}).values() for key in keys],
        TRAINING_ROW: [entry.row_key for entry in entries],
    }
    rows = expected if has is None else has
    after, loaded = restoring.resolve(
        state,
        Found(
            incarnation=manifest.fence.incarnation,
            anchor_step=None if anchor is None else anchor.step,
            gym=gym,
        ),
        frozenset(rows.get(CAPTURE_ROW, ())),
        frozenset(rows.get(TRAINING_ROW, ())),
        servers=sorted({entry.server for entry in entries}),
        max_start_overs=sys.maxsize,
        rows_saved=has is not None,
    )
    # Only a custom loader can validate its own state, so this checks just a `ListLoader`'s.
    if after.loader is not None and ListPosition.matches(after.loader):
        drawn = ListPosition.read(after.loader).drawn
        restoring.check_group_counts(after.ledger, after.queue, drawn, after.forks.count)
    return loaded


# -- show and verify -----------------------------------------------------------------------------


def show(snapshot: Path, key: bytes | None = None) -> dict[str, Any]:
    """Describe a snapshot: its manifest, minus the file list, and what each component saved.

    Returns:
        A dict that also has these keys. `starts_over` gives the rollouts that a restore cannot
        continue, with the reasons that the restore would report. `not_started` lists those that had
        not begun. `refused` is why a restore would refuse a snapshot whose files are intact but
        contradict each other, or None.

    Raises:
        SnapshotRejected: The snapshot is damaged. Damage to bytes that are not read here goes
            unnoticed.
    """
    snapshot = resolve_user_path(snapshot)
    manifest = read_manifest(snapshot, key)
    check_files(snapshot, manifest, read=())
    head = asdict(manifest)
    head["files"] = len(manifest.files)
    head["size_bytes"] = sum(entry.size_bytes for entry in manifest.files)
    strays = strays_in(snapshot, manifest)
    parts = dict(_inspected(snapshot, manifest, strays))
    predicted, refused = Loaded(), None
    try:
        predicted = _predicted(manifest, parts)
    except SnapshotRejected as error:
        refused = error.reason
    if is_logged(manifest):
        parts["gym"] = _summarize_log(manifest, parts)
    elif "_reports" in parts.get("gym", {}):
        for name, rollout in parts["gym"]["rollouts"].items():
            rollout["starts_over"] = predicted.started_over.get(name)
    return {
        **head,
        "starts_over": dict(predicted.started_over),
        "not_started": list(predicted.not_started),
        "refused": refused,
        "strays": strays,
        "parts": {name: _public(part) for name, part in parts.items()},
    }


def _summarize_log(manifest: Manifest, parts: Parts) -> dict[str, Any]:
    """Describe the runs in a job's log as `Gym.inspect` describes those in the servers' parts."""
    runs = _logged_runs(manifest, parts)
    rollouts = {}
    for name, run in runs.get("_continuations", {}).items():
        rows = runs["_rows"][name]
        rollouts[name] = {
            "server": run["server"],
            "run": run["attempt_index"],
            "last_call": rows[-1].partition("/")[2] if rows else None,
            "rows": len(rows),
            "starts_over": None,
        }
    keys = parts["data_plane"].get("_journals", ())
    sessions = sum(SESSION in key and key.count("/") == 1 for key in keys)
    return {"rollouts": rollouts, "finished": {}, "sessions": sessions}


def verify(snapshot: Path, key: bytes | None = None) -> dict[str, Any]:
    """Check a snapshot's checksums, that it has all data it refers to, and that it is restorable.

    Raises:
        SnapshotRejected: A check failed. The error names the file or the missing item.
    """
    snapshot = resolve_user_path(snapshot)
    manifest = verify_snapshot(snapshot, key)
    if durable.exists(snapshot.parent / "root.json"):  # A copied snapshot may be outside any root.
        check_root(manifest, read_identity(snapshot.parent))
    strays = strays_in(snapshot, manifest)
    parts = dict(_inspected(snapshot, manifest, strays, verified=True))
    if "gym" in parts and manifest.facts.get("gym", {}).get("carried"):
        # A carried part names rows of rollouts that have ended since. `_predicted` checks the rest.
        parts["gym"] = {**parts["gym"], "_needs": {}}
    counts = references(manifest.id, parts, without=left_out(manifest.facts))
    _predicted(manifest, parts)
    if damaged := parts.get("data_plane", {}).get("_damaged"):
        why = f"the rows {merge.join_names(damaged)} are damaged"
        raise SnapshotRejected(manifest.id, "data_plane", why, ROWS_DAMAGED)
    if count := parts.get("data_plane", {}).get("_damaged_journals"):
        why = f"{count} of its journals and sessions are damaged"
        raise SnapshotRejected(manifest.id, "data_plane", why, ROWS_DAMAGED)
    return {
        "id": manifest.id,
        "files": len(manifest.files),
        "size_bytes": sum(entry.size_bytes for entry in manifest.files),
        "references": counts,
        "strays": strays,
    }


def references(
    snapshot: str, parts: Mapping[str, Mapping[str, Any]], *, without: Collection[str] = ()
) -> dict[str, int]:
    """Check that the snapshot contains every item, such as a token row, that its state refers to.

    Args:
        parts: The result of each participant's `inspect`, which lists what it has and needs.
        without: Rollouts that start over, whose references therefore do not matter.

    Returns:
        How many items of each kind are referred to.

    Raises:
        SnapshotRejected: Something that is referred to is missing.
    """
    has: dict[str, set[str]] = {}
    for part in parts.values():
        for kind, names in part.get("_has", {}).items():
            has.setdefault(kind, set()).update(names)
    live_sets = [set(part["_live"]) for part in parts.values() if "_live" in part]
    live = set[str]().union(*live_sets) if live_sets else None
    counts: dict[str, int] = {}
    for who, part in parts.items():
        for kind, owners in part.get("_needs", {}).items():
            needed = {
                name
                for name, owner in owners.items()
                if owner not in without and (live is None or owner in live)
            }
            if missing := sorted(needed - has.get(kind, set())):
                named = ", ".join(missing[:MISSING_SHOWN])
                unnamed = len(missing) - MISSING_SHOWN
                more = f" and {unnamed} more" if unnamed > 0 else ""
                raise SnapshotRejected(
                    snapshot, who, f"it needs {kind} {named}{more}, which the snapshot lacks"
                )
            counts[kind] = counts.get(kind, 0) + len(needed)
    return counts


def _inspected(
    snapshot: Path, manifest: Manifest, strays: list[str], *, verified: bool = False
) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the name of each component in a snapshot, with a summary of the files it saved.

    A plugin may unpickle its files, so checksums are checked first, unless already `verified`.
    `strays` lists files that are not in the manifest. A plugin with such files is not inspected.
    """
    saved = open_snapshot(manifest, snapshot.parent)
    try:
        parts = {name: saved.part(name) for name in manifest.formats}
    except ValueError as error:  # not a valid participant name
        raise SnapshotRejected(manifest.id, MANIFEST, str(error)) from error
    files = {name: {entry.path for entry in part.files()} for name, part in parts.items()}
    kinds = {name: kind for name in files if (kind := kind_of(name, files[name]))}
    known = {name: kind.format_version for name, kind in kinds.items()}
    check_formats(manifest, known, known)
    for name, part in parts.items():
        inspect = inspector(name, files[name])
        if inspect is None:
            yield name, {"files": len(part.files()), "note": NOT_UNDERSTOOD}
        elif strays_in_part(strays, name) and kinds.get(name) not in OURS.values():
            yield name, {"files": len(part.files()), "note": NOT_INSPECTED}
        else:
            # `transfer_queue_part` reads only its own document.
            if not (verified or inspect is transfer_queue_part):
                check_files(snapshot, manifest, read=part.files())
            yield name, _call_inspect(manifest.id, name, inspect, part)


def _predicted(manifest: Manifest, parts: Mapping[str, Mapping[str, Any]]) -> Loaded:
    """Return what a restore would do with each rollout, ignoring parts that were not inspected."""
    skipped = (NOT_UNDERSTOOD, NOT_INSPECTED)
    understood = {k: v for k, v in parts.items() if v.get("note") not in skipped}
    return predict_restore(manifest, understood)


def _call_inspect(snapshot: str, name: str, inspect: Inspect, part: SavedPart) -> Mapping[str, Any]:
    """Summarize the files that the component `name` saved, by calling `inspect(part)`.

    Any error is raised as `SnapshotRejected` with the id `snapshot`, which `inspect` does not know.
    """
    try:
        return inspect(part)
    except SnapshotRejected as error:
        raise error.of(snapshot) from error
    except Exception as error:  # a plugin's bug must not look like a bug in quiesce
        why = f"its plugin's inspect ended with {error!r}. This is a bug in that plugin"
        raise SnapshotRejected(snapshot, f"participant {name!r}", why) from error


def inspector(name: str, files: set[str]) -> Inspect | None:
    """Return the built-in or plugin function that inspects a part, or None if there is none."""
    # A job's log has the same rows, and can be read without TransferQueue.
    has_log = any(path.startswith(f"{name}/{prefix}") for path in files for prefix in LOG_FILES)
    if name == "data_plane" and f"{name}/transfer_queue.json" in files and not has_log:
        return transfer_queue_part
    kind = kind_of(name, files)
    return None if kind is None else kind.inspect


def kind_of(name: str, files: set[str]) -> type[Participant] | None:
    """Return the built-in or plugin participant class that wrote a part, or None if unknown."""
    if name in OURS and (not files or any(map(OUR_FILES[name].match, files))):
        return OURS[name]
    for entry in metadata.entry_points(group=GROUP, name=name):
        plugin: type[Participant] = entry.load()
        return plugin
    return None


def _public(part: Mapping[str, Any]) -> dict[str, Any]:
    """Return a part's summary without its internal keys, which start with an underscore."""
    return {key: value for key, value in part.items() if not key.startswith("_")}


# -- the text that `quiesce show` prints ---------------------------------------------------------


def lines(shown: Mapping[str, Any], *, whole: bool = False) -> Iterator[str]:
    """Yield the text that `quiesce show` prints for a snapshot's summary, `shown`.

    With `whole`, it names every rollout that a restore would start over.
    """
    fence, anchor = shown["fence"], shown["anchor"]
    yield f"{shown['id']}  written {shown['created_at']}"
    yield f"  by incarnation {fence['incarnation']} of root {fence['root']}"
    yield f"  went on from {shown['parent'] or 'nothing'}"
    yield f"  trainer checkpoint: {'none' if anchor is None else 'step ' + str(anchor['step'])}"
    yield f"  {counted(shown['files'], 'file')}, {shown['size_bytes']} bytes"
    if shown.get("strays"):
        yield f"  {describe_strays(shown['strays'])}"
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
    """Yield lines that list the rollouts that a restore would restart from scratch, and why.

    `reasons` is keyed by rollout id. A long list becomes a count per reason, unless `whole` is set.
    """
    yield f"start over after a restore: {len(reasons)}"
    if whole or len(reasons) <= MOST_NAMED:
        yield from (
            f"  {rollout}: {wire.describe_reason(reason)}" for rollout, reason in reasons.items()
        )
        return
    for reason, count in Counter(reasons.values()).most_common():
        yield f"  {count}: {wire.describe_reason(reason)}"
    yield "  (--all names each of them)"


def _indented(key: str, value: Any) -> Iterator[str]:
    """Yield an indented `key: value` line or, for a mapping, its size and a line per entry."""
    if not isinstance(value, Mapping):
        yield f"  {key}: {value}"
        return
    yield f"  {key}: {len(value)}"
    for name, fact in value.items():
        text = fact
        if isinstance(fact, Mapping):
            text = ", ".join(f"{k} {v}" for k, v in fact.items() if v is not None)
        yield f"    {name}: {text}"
