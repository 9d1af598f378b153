"""Remembers which saved rollouts another version of the user's code has played."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable

from attrs import evolve, field, frozen

from quiesce.jobs.launching.loaded_code import CodeVersion
from quiesce.participants.controller.bookkeeping import LazyRecords
from quiesce.participants.controller.ledger import MASKED, LedgerEntry, RolloutLedger
from quiesce.participants.controller.state import Records
from quiesce.participants.controller.training_rows import PICKLE
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.participants.histories.history import History
from quiesce.storage.journal.saved_calls import has_tool_results
from quiesce.util import strict

COLUMN = "old_code"
SEVERAL = "several"  # in place of a digest


@frozen
class _Versions:
    """The code that a rollout's history depends on. An empty digest stands for the job's own.

    Attributes:
        scored_by: The digest of the code that has computed its result.
        tools_by: That of the code that has computed its recorded results of tools and steps.
        rescored: The columns that replace those of its row, as JSON, or "".
        recording: The run number and result digest of the history that a rescoring has archived.
    """

    rollout: str
    lineage: int
    scored_by: str = ""
    tools_by: str = ""
    rescored: str = field(default="", repr=False)
    recording: tuple[int, str] | None = None


class OldCode:
    """The rollouts that began before the code had this version. Without one, there are none."""

    def __init__(self, code: CodeVersion | None, saved: Records) -> None:
        self._code = code
        self._digest = "" if code is None else code.digest
        # An earlier release has saved no digest, and that is no change.
        [self._saved_digest] = saved.get("code") or [self._digest]
        records = saved.get("old_code", ())
        versions = (strict.read(_Versions, record, "a rollout's code") for record in records)
        self._by_rollout = {one.rollout: one for one in versions}

    def note_restored(
        self, ledger: RolloutLedger, with_results: Collection[str], *, rescores: bool
    ) -> None:
        """Attribute the restored rollouts to the snapshot's code, to mark or to rescore them.

        `with_results` has the rollouts whose results the servers have saved.
        """
        old = self._saved_digest
        if (old == self._digest and not rescores) or not self._digest:
            return
        for entry in ledger.entries():
            if entry.starts_fresh or entry.is_closed or entry.reason == MASKED:
                continue
            name = entry.rollout_id
            known = self._of(entry) or _Versions(name, entry.lineage)
            if entry.unfinished and name not in with_results:
                tools_by = old if known.tools_by in ("", old) else SEVERAL
                self._by_rollout[name] = evolve(known, tools_by=tools_by)
            else:
                self._by_rollout[name] = evolve(
                    known, scored_by=known.scored_by or old, tools_by=known.tools_by or old
                )

    def note_finished(self, entry: LedgerEntry, reply: RunReply) -> None:
        """Forget a rollout that the current code has replayed from the model's replies alone."""
        known = self._of(entry)
        if known is None or known.scored_by or reply.journal is None:
            return
        if not has_tool_results(History.of_reply(reply).journal):
            del self._by_rollout[entry.rollout_id]

    def note_rescored(
        self, entry: LedgerEntry, columns: str, recording: tuple[int, str], *, reuses_tools: bool
    ) -> None:
        if known := self._of(entry):
            tools_by = known.tools_by if reuses_tools else ""
            self._by_rollout[entry.rollout_id] = evolve(
                known, scored_by="", tools_by=tools_by, rescored=columns, recording=recording
            )

    def recording_of(self, entry: LedgerEntry) -> LedgerEntry:
        """Return the entry with the run and the result of the rollout's newest history."""
        known = self._of(entry)
        if known is None or known.recording is None:
            return entry
        run, result_digest = known.recording
        return evolve(entry, attempt_index=run, result_digest=result_digest)

    def forget(self, rollout_ids: Iterable[str]) -> None:
        for name in rollout_ids:
            self._by_rollout.pop(name, None)

    def is_marked(self, entry: LedgerEntry) -> bool:
        return bool(self._other_digest(entry))

    def finished(self, ledger: RolloutLedger, *, with_tools: bool) -> list[LedgerEntry]:
        """Return the finished rollouts that an earlier start has scored, or run tools for."""
        entries = filter(None, map(ledger.get, self._by_rollout))
        return [
            entry
            for entry in entries
            if entry.needs_row and (known := self._of(entry))
            if known.scored_by or (with_tools and known.tools_by)
        ]

    def current_row(self, entry: LedgerEntry | None, row: PackedRow) -> PackedRow:
        """Return a stored training row with its newest result, and its mark."""
        if entry is None or (known := self._of(entry)) is None:
            return row
        current = dict(row)
        if known.rescored:
            current.pop("reward", None)  # The new result may have none.
            current.pop(PICKLE, None)
            current |= json.loads(known.rescored)
        if digest := self._other_digest(entry):
            current[COLUMN] = digest
        return current

    def records(self, ledger: RolloutLedger) -> Records:
        """Return the state for a snapshot, and forget what is no longer needed."""
        for name in list(self._by_rollout):
            if (entry := ledger.get(name)) is None or not self._of(entry):
                del self._by_rollout[name]
        if self._code is None:
            return {}
        versions = {"old_code": LazyRecords(self._by_rollout)} if self._by_rollout else {}
        loaded = {"loaded_code": self._code.records} if self._code.records else {}
        return {"code": [self._digest], **versions, **loaded}

    def _of(self, entry: LedgerEntry) -> _Versions | None:
        """Return a rollout's record, unless it has started over or left the job since."""
        known = self._by_rollout.get(entry.rollout_id)
        return known if known and known.lineage == entry.lineage and not entry.is_closed else None

    def _other_digest(self, entry: LedgerEntry) -> str:
        known = self._of(entry) or _Versions("", 0)
        digests = (known.scored_by, known.tools_by)
        return next((digest for digest in digests if digest not in ("", self._digest)), "")
