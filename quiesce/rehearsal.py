"""Predicts a restore, to find parts of a snapshot that are intact but inconsistent.

It runs the restore's own functions on what the snapshot's files record about each server.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from quiesce.fsm.ports.outcome import InvariantError, SnapshotRejected
from quiesce.participants.controller import restoring
from quiesce.participants.controller.loader import Place
from quiesce.participants.controller.participant import check_index
from quiesce.participants.controller.restoring import ControllerState
from quiesce.participants.controller.state import Found, Loaded
from quiesce.participants.data_plane.participant import CAPTURE_ROW, TRAINING_ROW, check_counts
from quiesce.participants.gym.protocol import merge
from quiesce.storage.format.manifest import Manifest

Parts = Mapping[str, Mapping[str, Any]]


def rehearse(manifest: Manifest, parts: Parts) -> Mapping[str, str]:
    """Return the rollouts that a restore would start over, with reasons. See `predict_restore`."""
    return predict_restore(manifest, parts).started_over


def predict_restore(manifest: Manifest, parts: Parts) -> Loaded:
    """Return what a restore does with each rollout, as far as the snapshot alone can tell.

    Args:
        parts: The result of each participant's `inspect`. A part with a built-in name may belong to
            a third-party participant.

    Raises:
        SnapshotRejected: A participant's `restore` would refuse. The error says which, and why.
    """
    rows = parts.get("data_plane", {})
    if "_has" in rows:
        check_counts(manifest.id, manifest.facts.get("data_plane", {}), rows)
    who = "gym"
    try:
        gym = _gym(manifest, parts)
        who = "controller"
        check_index(manifest.facts.get(who, {}), parts.get(who, {}))
        if (books := parts.get(who, {}).get("_books")) is not None:
            loaded = _controller(manifest, books, gym, rows.get("_has"))
            return loaded if gym or "gym" not in manifest.formats else Loaded()
    except (ValueError, InvariantError) as error:
        raise SnapshotRejected(manifest.id, who, str(error)) from error
    return Loaded(started_over=gym.get("_restarts", {}))


def _gym(manifest: Manifest, parts: Parts) -> dict[str, Any]:
    """Return what the Gym servers would report after a restore, or {} if that is unknown."""
    if (reports := parts.get("gym", {}).get("_reports")) is None:
        return {}
    files = [entry for entry in manifest.files if entry.path.startswith("gym/")]
    return merge.restore_facts(reports, merge.SavedFacts.read(manifest.facts, files))


def _controller(
    manifest: Manifest, books: ControllerState, gym: dict[str, Any], has: Mapping[str, Any] | None
) -> Loaded:
    """Simulate the controller's restore, and return its result.

    Args:
        has: The keys of the saved rows, by kind. None means that the rows are stored elsewhere, and
            are assumed to exist.
    """
    anchor, entries = manifest.anchor, books.ledger.entries()
    kept = {
        CAPTURE_ROW: [key for keys in gym.get("_rows", {}).values() for key in keys],
        TRAINING_ROW: [entry.row_key for entry in entries],
    }
    rows = kept if has is None else has
    after, loaded = restoring.resolve(
        books,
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
    if after.loader is not None and Place.is_one(after.loader):
        drawn = Place.read(after.loader).drawn
        restoring.balance(after.ledger, after.replay, drawn, after.forks.made)
    return loaded
