"""What only a restore would find: parts that are whole, and do not belong together.

It runs the functions of the restore itself, over what the files say of each server.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from quiesce.fsm.ports.outcome import InvariantError, SnapshotRejected
from quiesce.participants.controller import restoring
from quiesce.participants.controller.loader import Place
from quiesce.participants.controller.participant import check_index
from quiesce.participants.controller.restoring import Books
from quiesce.participants.controller.state import Found, Loaded
from quiesce.participants.data_plane.participant import CAPTURE_ROW, TRAINING_ROW, check_counts
from quiesce.participants.gym.protocol import merge
from quiesce.storage.format.manifest import Manifest

Parts = Mapping[str, Mapping[str, Any]]


def rehearse(manifest: Manifest, parts: Parts) -> Mapping[str, str]:
    """The rollouts that start over after a restore, and why. See `predict_restore`."""
    return predict_restore(manifest, parts).started_over


def predict_restore(manifest: Manifest, parts: Parts) -> Loaded:
    """Return what a restore does with each rollout, as far as the snapshot alone can tell.

    parts: what each participant's `inspect` says; it may be somebody else's, under one of our
    names. Raises SnapshotRejected naming the participant whose `restore` would refuse, and why.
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
    if (reports := parts.get("gym", {}).get("_reports")) is None:
        return {}
    files = [entry for entry in manifest.files if entry.path.startswith("gym/")]
    return merge.restore_facts(reports, merge.SavedFacts.read(manifest.facts, files))


def _controller(
    manifest: Manifest, books: Books, gym: dict[str, Any], has: Mapping[str, Any] | None
) -> Loaded:
    """has: the rows that were saved, by kind; None: they are kept elsewhere, and will be there."""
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
    # What a loader of the trainer's own has saved only that one can judge.
    if after.loader is not None and Place.is_one(after.loader):
        drawn = Place.read(after.loader).drawn
        restoring.balance(after.ledger, after.replay, drawn, after.forks.made)
    return loaded
