"""Holds the results that a rescoring has given to saved rollouts, until those are trained on."""

from __future__ import annotations

import json
from collections.abc import Iterable

from attrs import evolve, field, frozen

from quiesce.participants.controller.bookkeeping import LazyRecords
from quiesce.participants.controller.ledger import LedgerEntry, RolloutLedger
from quiesce.participants.controller.state import Records
from quiesce.participants.controller.training_rows import PICKLE
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.util import strict


@frozen
class _Result:
    """The new result of one rollout.

    Attributes:
        columns: The columns that replace those of its row, as JSON.
        recording: The run number and result digest of the history that has this result.
    """

    rollout: str
    lineage: int
    columns: str = field(repr=False)
    recording: tuple[int, str]


class RescoredResults:
    """The results that replace those in the stored rows, which never change."""

    def __init__(self, saved: Records) -> None:
        records = saved.get("rescored", ())
        results = (strict.read(_Result, record, "a rescored result") for record in records)
        self._by_rollout = {result.rollout: result for result in results}

    def add(self, entry: LedgerEntry, columns: str, recording: tuple[int, str]) -> None:
        name = entry.rollout_id
        self._by_rollout[name] = _Result(name, entry.lineage, columns, recording)

    def recording_of(self, entry: LedgerEntry) -> LedgerEntry:
        """Return the entry with the run and the result of the rollout's newest history."""
        if (result := self._of(entry)) is None:
            return entry
        run, result_digest = result.recording
        return evolve(entry, attempt_index=run, result_digest=result_digest)

    def forget(self, rollout_ids: Iterable[str]) -> None:
        for name in rollout_ids:
            self._by_rollout.pop(name, None)

    def current_row(self, entry: LedgerEntry | None, row: PackedRow) -> PackedRow:
        """Return a stored training row with its newest result."""
        if entry is None or (result := self._of(entry)) is None:
            return row
        # The new result may have neither.
        others = {name: value for name, value in row.items() if name not in ("reward", PICKLE)}
        return {**others, **json.loads(result.columns)}

    def records(self, ledger: RolloutLedger) -> Records:
        """Return the state for a snapshot, and forget what is no longer needed."""
        for name in list(self._by_rollout):
            if (entry := ledger.get(name)) is None or not self._of(entry):
                del self._by_rollout[name]
        return {"rescored": LazyRecords(self._by_rollout)} if self._by_rollout else {}

    def _of(self, entry: LedgerEntry) -> _Result | None:
        """Return a rollout's result, unless it has started over or left the job since."""
        known = self._by_rollout.get(entry.rollout_id)
        return known if known and known.lineage == entry.lineage and not entry.is_closed else None
