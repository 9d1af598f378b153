"""The controller participant, which is the first to pause and the last to resume (S5)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, cast

from attrs import frozen

from quiesce.fsm.ports.outcome import DAMAGED, Skip, SkipReason, SnapshotRejected
from quiesce.fsm.ports.participant import Attempt, Facts, Participant, Pause, Restore
from quiesce.fsm.ports.store import Fence, PartWriter, SavedPart
from quiesce.participants.controller import bookkeeping
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.ledger import references
from quiesce.participants.controller.loader import OtherDataSet
from quiesce.participants.controller.rescored import RescoredResults
from quiesce.participants.controller.restoring import (
    REQUIRED_RECORDS,
    ControllerState,
)
from quiesce.participants.controller.state import (
    AwaitsRecovery,
    ChecksAnchors,
    Found,
    Loaded,
    Records,
    RlState,
    Watched,
)
from quiesce.participants.data_plane.participant import INSPECTED
from quiesce.storage.parts.part import has_records
from quiesce.util import strict

SETTLE_S = 5.0
INDEX = "index"  # {"records": {name: how many}, "counts": {...}}
_INDEX_LIST = ""  # where `bookkeeping` has the index, since no list of records has this name


class Controller(Participant):
    """The participant that saves and restores a trainer's rollout bookkeeping.

    A save reports the facts `records`, `counts`, `_settled` and `_train`, which come from `RlCut`,
    and in `restarts` the unfinished rollouts that no server had.
    The facts of a restore come from `Loaded`.

    Args:
        rl: The bookkeeping, such as an `RlController` or `StepRollouts.rl`.
        calls: The names of the participants that it sends work to.
        ack_limit_s: How long a pause may spend acknowledging results. The snapshot records those
            that remain.
    """

    name = "controller"
    restore_step = "load_controller"

    def __init__(
        self,
        rl: RlState,
        calls: Iterable[str] = ("gym", "data_plane"),
        *,
        ack_limit_s: float = 2.0,
    ) -> None:
        self.rl, self.calls, self.ack_limit_s = rl, frozenset(calls), ack_limit_s
        self._saved: tuple[object, ...] | None = None  # fence, changes and anchor of the last cut
        self._before: Records | None = None  # the bookkeeping that a restore replaced
        self._gave_up_waiting: Fence | None = None  # the last save whose wait failed

    # -- save ----------------------------------------------------------------------------------

    async def preflight(self, attempt: Attempt) -> None:
        """Skip the save if a training step is committing, or there is nothing new to save."""
        if not isinstance(self.rl, Watched):
            return
        if self.rl.committing:
            raise Skip(SkipReason.OPTIMIZER_COMMIT)
        seen = self.rl.changes()
        unchanged = seen is not None and self._saved == (attempt.last_saved, seen, attempt.anchor)
        if unchanged and not attempt.independent:
            raise Skip(SkipReason.NOTHING_CHANGED)

    async def precopy(self, attempt: Attempt) -> None:
        """Before the save pauses anything, wait for rollouts that are moving off a lost server."""
        await self._until_recovered(attempt, attempt.remaining_s() / 2)

    async def pause(self, attempt: Attempt) -> None:
        """Stop sending rollouts, and acknowledge the results that are already stored."""
        if not isinstance(attempt, Pause):  # The servers' precopy may have found a loss.
            await self._until_recovered(attempt, min(SETTLE_S, attempt.remaining_s() / 2))
        self.rl.stop_dispatch()
        await self.rl.flush_acks(min(self.ack_limit_s, attempt.remaining_s()))

    async def _until_recovered(self, attempt: Attempt, limit_s: float) -> None:
        """Wait for runs that are being recovered, unless that has already failed in this save."""
        may_wait = isinstance(self.rl, AwaitsRecovery) and self._gave_up_waiting != attempt.fence
        if may_wait and not await cast("AwaitsRecovery", self.rl).until_recovered(limit_s):
            self._gave_up_waiting = attempt.fence

    async def _unsaved(self, attempt: Attempt) -> dict[str, str]:
        """Return the started rollouts that no server has saved, with the reasons (S20)."""
        gym, unsaved = attempt.facts.get("gym", {}), {}
        if (runs := gym.get("_runs")) is None:
            return {}
        if isinstance(self.rl, RlController):
            unsaved = await self.rl.unsaved(runs, after_loss=gym["_losses"])
        # After an abort, the next save includes them. A save with a deadline may be the last one,
        # so it never aborts here.
        may_abort = attempt.answer_timeout_s is None and self._gave_up_waiting != attempt.fence
        if may_abort and gym["_losses"] and isinstance(self.rl, AwaitsRecovery):
            self.rl.check_recovered(runs.keys() - unsaved.keys())
        return unsaved

    async def cut(self, attempt: Attempt) -> Facts:
        """Write the controller's state into the snapshot, and return a summary for the manifest."""
        unsaved = await self._unsaved(attempt)
        if isinstance(self.rl, ChecksAnchors):
            self.rl.anchor_saved(attempt.anchor)
        cut = self.rl.state()
        seen = self.rl.changes() if isinstance(self.rl, Watched) else None
        index = {"records": {n: len(r) for n, r in cut.records.items()}, "counts": dict(cut.counts)}
        if isinstance(self.rl, RlController):
            # Rollouts need not wait while immutable records are compared, encoded and written.
            records = {**cut.records, _INDEX_LIST: [index]}
            lists = await attempt.in_thread(partial(bookkeeping.freeze, records))
            async with attempt.until_seal(_writing_afterwards(attempt, lists)):
                pass
        else:
            async with attempt.until_seal(attempt.part()) as part:
                await attempt.in_thread(partial(_write, part, cut.records, {INDEX: index}))
        self._saved = (attempt.fence, seen, attempt.anchor)
        facts = {**index, "_settled": list(cut.settled), "_train": list(cut.train)}
        if isinstance(self.rl, RlController):
            facts["_open"] = self.rl.ledger.unfinished().keys()
        return facts | ({"restarts": unsaved} if unsaved else {})

    async def resume(self, attempt: Attempt | Restore) -> None:
        """Resume sending rollouts, except to servers that have not confirmed that they resumed.

        Those servers get no work until they are open again. After a restore, this makes
        `RolloutPump` send each unfinished rollout as its next run.
        """
        if isinstance(attempt, Restore) and isinstance(self.rl, RlController):
            self.rl.rollbacks = attempt.facts.get("gym", {}).get("_rollbacks", ())
        if isinstance(attempt, Restore) and attempt.snapshot and isinstance(self.rl, ChecksAnchors):
            self.rl.anchor_restored(attempt.snapshot.anchor)
        silent = attempt.unreleased.values()
        self.rl.open_dispatch(frozenset(name for names in silent for name in names))

    # -- restore -------------------------------------------------------------------------------

    async def fence(self, restore: Restore) -> None:
        """Stop sending rollouts before a restore. Without a snapshot, also reset the state."""
        self.rl.stop_dispatch()
        self._saved = self._before = None
        if restore.snapshot is None:
            await self._load(None, Found(incarnation=restore.fence.incarnation))

    async def restore(self, restore: Restore) -> Facts:
        """Load the controller's saved state, and return what becomes of each rollout."""
        snapshot = restore.snapshot
        assert snapshot is not None, "restore is not called in a start from nothing"
        found = Found(
            incarnation=restore.fence.incarnation,
            anchor_step=None if snapshot.anchor is None else snapshot.anchor.step,
            gym=restore.facts.get("gym", {}),
            data_plane=restore.facts.get("data_plane", {}),
        )
        try:
            index, records = await restore.in_thread(partial(_read, restore.saved()))
            check_index(snapshot.facts.get(self.name, {}), {"records": index.records})
            if changes := found.data_plane.get("_ledger_changes"):
                records = await restore.in_thread(
                    partial(changed_records, restore.saved(), changes)
                )
            loaded = await self._load(records, found)
        except ValueError as error:
            is_intact = any(isinstance(cause, OtherDataSet) for cause in (error, error.__cause__))
            way_out = "" if is_intact else DAMAGED
            raise SnapshotRejected(snapshot.id, self.name, str(error), way_out) from error
        return dict(strict.write(loaded))

    async def _load(self, records: Records | None, found: Found) -> Loaded:
        """Load the saved records, and keep a copy of the current state for `rollback`.

        `found` describes what the other participants have restored.
        """
        self._before = self.rl.state().records
        return await self.rl.load(records, found)

    async def rollback(self, restore: Restore) -> None:  # noqa: ARG002
        """Put back the state from before the restore.

        No rollouts are sent yet, because the trainer decides what follows a failed restore (R2).
        """
        if self._before is not None:
            await self.rl.load(self._before, None)
            self._before = None

    # -- offline -------------------------------------------------------------------------------

    @classmethod
    def inspect(cls, saved: SavedPart) -> Mapping[str, Any]:
        """Summarize the saved state: record counts by file, and prompt counts by state.

        If `RlController` saved the state, the result also has the parsed `ControllerState` under
        `_state`, and the stored rows that it depends on. A custom `RlState` may have neither.

        Raises:
            SnapshotRejected: Records are missing, or a restore would refuse them.
        """
        try:
            index, records = _read(saved)
            summary = {"records": index.records, "counts": index.counts}
            if not records.keys() >= set(REQUIRED_RECORDS):
                return summary
            controller_state = ControllerState.read(records)
            rescored = RescoredResults(records)
        except ValueError as error:
            raise SnapshotRejected(INSPECTED, cls.name, str(error)) from error
        return {
            **summary,
            "_state": controller_state,
            "_rescored": rescored,
            **references(controller_state.ledger.entries()),
        }


@frozen
class _Index:
    """The index of the saved lists. `records` is the number of records of each name."""

    records: dict[str, int]
    counts: dict[str, Any]


def check_index(facts: Facts, found: Facts) -> None:
    """Raise ValueError if the controller's index file and the manifest disagree on record counts.

    `facts` comes from the snapshot's manifest, and `found` from the index file.
    """
    expected, actual = (index.get("records") for index in (facts, found))
    if expected is not None and expected != actual:
        raise ValueError(f"its index lists the records {actual}, but the manifest lists {expected}")


@asynccontextmanager
async def _writing_afterwards(attempt: Attempt, lists: bookkeeping.Lists) -> AsyncIterator[None]:
    yield
    async with attempt.part() as part:
        await attempt.in_thread(partial(bookkeeping.write, part, lists))


def _write(part: PartWriter, records: Records, documents: Mapping[str, Any]) -> None:
    """Write these lists of records, and then these documents, into the snapshot."""
    for name, lines in records.items():
        write = part.records(name)
        for line in lines:
            write(line)
    for name, document in documents.items():
        part.document(name, document)


def _read(saved: SavedPart) -> tuple[_Index, dict[str, list[Any]]]:
    """Return the index and all records that it lists. Raise ValueError if one is missing."""
    files = {entry.path.rpartition("/")[2] for entry in saved.files()}
    if f"{INDEX}.json" in files or not has_records(saved, bookkeeping.NAME):
        index = strict.read(_Index, saved.document(INDEX), f"{INDEX}.json")
        records = {name: list(saved.records(name)) for name in index.records}
    else:
        lists = bookkeeping.read(saved.records(bookkeeping.NAME))
        index = strict.read(_Index, lists.get(_INDEX_LIST, [None])[0], "the controller's index")
        records = {name: lists.get(name, []) for name in index.records}
    for name, count in index.records.items():
        if len(records[name]) != count:
            raise ValueError(f"{name}.jsonl holds {len(records[name])} of {count} records")
    return index, records


def changed_records(
    saved: SavedPart, changes: Iterable[bookkeeping.Change]
) -> dict[str, list[Any]]:
    """Return the records of an `RlController` after the changes in the log's tail (F14)."""
    lists = bookkeeping.read(bookkeeping.updated(saved.records(bookkeeping.NAME), changes))
    del lists[_INDEX_LIST]
    return {"ledger": [], **lists}
