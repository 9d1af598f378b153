"""Converts what earlier releases have stored, so that all other code knows only one format.

Everything is converted in memory when it is read, also by the commands that only read. The next
save then writes a new snapshot in the present format. Nothing here writes a file, so an old
snapshot stays intact and a kill loses nothing.

To change the stored form of a record, add a conversion to `CONVERSIONS`, and pass each record of
that kind through `upgraded` where it is decoded. What needs more than one record has a module:

    file_changes      the files of checkpointed objects, before their trees were saved
    files             layouts of files in a snapshot or a bucket
    local_histories   local rollouts that have no journal
    local_log         the log of local rollouts, before they used the row log
    moved             former names in pickles and journals
    replays           what a replay must do differently for an old journal
    server_parts      the journals and sessions that a job's servers wrote into its snapshots
    tasks             the started tasks of `quiesce run`
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from quiesce.storage.upgrade import records

# By the kind of record, and then by the last release that wrote the old form, oldest first. Most
# records carry no version, so a conversion returns its argument unless it recognizes that form.
CONVERSIONS: Mapping[str, Mapping[str, Callable[[Any], Any]]] = {
    "archived rollout": {
        "0.1.0": records.archived_rollout_with_prompts,
        "0.4.0": records.archived_rollout_in_version_3,
    },
    "controller's records": {"0.4.0": records.controller_records_with_rescored},
    "journal": {"0.1.0": records.journal_with_kind},
    "ledger entry": {"0.2.0": records.ledger_entry_with_discards},
    "logged step": {"0.3.0": records.logged_step_with_marks},
    "result": {"0.3.0": records.result_with_all_columns},
    "rollout row": {"0.3.0": records.row_with_end_columns},
    "row's end": {"0.4.0": records.row_marked_as_lost},
    "sandbox state": {"0.1.0": records.sandbox_state_in_format_2},
    "token row": {"0.1.0": records.token_row_with_spans, "0.2.0": records.token_row_with_model},
    "training row": {"0.3.0": records.training_row_with_marks},
}


def upgraded[T](kind: str, record: T) -> T:
    """Return a stored record in the present form. That is the same object if it has that form.

    Raises:
        ValueError: The record is too damaged to be converted.
    """
    if not isinstance(record, Mapping):  # Its reader rejects it.
        return record
    converted: T = record
    for convert in CONVERSIONS[kind].values():
        try:
            converted = convert(converted)
        except (AttributeError, LookupError, TypeError) as error:
            raise ValueError(f"a stored {kind} is damaged: {error!r}") from error
    return converted
