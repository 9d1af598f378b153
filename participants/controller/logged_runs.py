"""Derives from a job's log what its servers would have saved of each rollout (F14.3)."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

from quiesce.participants.controller.ledger import BEGAN_AFTER, LedgerEntry, RolloutLedger
from quiesce.participants.controller.restoring import NOT_LOGGED
from quiesce.participants.controller.state import Facts
from quiesce.participants.controller.training_rows import keys_by_rollout
from quiesce.participants.gym.protocol.log_keys import journal_keys
from quiesce.storage.journal.journal import SHARED


def newest_journal(entry: LedgerEntry, journals: Container[str]) -> str | None:
    """Return the key of the newest of these journals that belongs to the rollout's history."""
    keys = journal_keys(entry.rollout_id, entry.lineage, entry.attempt_index)
    return next(filter(journals.__contains__, keys), None)


def logged_runs(
    ledger: RolloutLedger, journals: Container[str], plane: Facts, reasons: Mapping[str, str]
) -> dict[str, Any]:
    """Return the facts that `GymPart` reads. Each rollout with a journal becomes a recovered run.

    Args:
        journals: The keys of the logged journals.
        plane: The facts of the data plane's restore.
        reasons: Why the last save could not log some rollouts.
    """
    undone = set(plane.get("_shared_state_users", ())).difference(plane.get("_train", ()))
    entries = [
        entry
        for entry in ledger.entries()
        if (entry.unfinished and not entry.starts_fresh)
        or (entry.needs_row and entry.rollout_id in undone)
    ]
    keys = [*plane.get("_capture", ()), *plane.get("_damaged", ())]
    found = keys_by_rollout(keys, [entry.rollout_id for entry in entries])
    continuations = {}
    rows = {}
    restarts = {}
    for entry in entries:
        name = entry.rollout_id
        # An unfinished entry lists the rows of its discarded histories.
        discarded = set(entry.rows if entry.unfinished else ())
        own = [key for key in found[name] if key not in discarded]
        if newest_journal(entry, journals):
            run = entry.attempt_index
            continuations[name] = {"server": entry.server, "attempt_index": run, "last_call": None}
            rows[name] = tuple(own)
        elif any(f"/{SHARED}" not in key for key in own):
            restarts[name] = reasons.get(name, NOT_LOGGED)
        else:
            restarts[name] = BEGAN_AFTER
    return {
        "_continuations": continuations,
        "_restarts": restarts,
        "_rows": rows,
        "_recover": continuations.keys(),
        "_undone": undone,
    }
