"""Writes an agent server's part of a snapshot. `gym/saved/agents.py` describes and reads it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import compress
from operator import attrgetter, ne
from typing import Any

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.deltas import TrackedDict
from quiesce.participants.gym.protocol.forecast import REPEAT_TOOL_TIME, UnrecordedCounts
from quiesce.participants.gym.saved.agents import (
    RetainedResult,
    SavedRun,
    continuation_of,
    part_counts,
)
from quiesce.participants.gym.saved.chunked_records import (
    GrowingRecords,
    increment_key,
)
from quiesce.servers.hold.part import ExportCache, KeyedRecords, PartExport, trusted_json_line
from quiesce.servers.runs.repeated_time import RepeatedTime
from quiesce.servers.runs.rollout_states import RolloutState, ServerRun
from quiesce.storage.journal.journal import Record
from quiesce.storage.journal.records import (
    encode_journal,
)
from quiesce.storage.journal.unrecorded import KEYLESS_CALL


class AgentPart(ExportCache):
    """The cached state that an agent server saves in a snapshot."""

    def __init__(
        self,
        rollouts: TrackedDict[RolloutState],
        *,
        saves_runs: bool,
        repeated_tools: frozenset[str] = frozenset(),
    ) -> None:
        super().__init__(rollouts)
        self._rollouts, self._saves_runs = rollouts, saves_runs
        self._runs: dict[str, ServerRun | SavedRun] = {}
        self._lines = TrackedDict[bytes]()  # the serialized continuation of each run
        # A copy of each journal with its version, because a run may move on while it is written.
        self._records: dict[str, tuple[Any, Record]] = {}
        self._journals = GrowingRecords[Record](self._records.__getitem__, self._journal_line)
        self._cached_at: dict[str, int] = {}  # the version of each journal
        self._aligning = set[str]()
        self._unrecorded = UnrecordedCounts()
        self._repeated_time = RepeatedTime(repeated_tools)
        self._results = TrackedDict[wire.RunReply]()
        self._lists = {name: TrackedDict[Any]() for name in ("continuations", "finished", "rows")}

    def _refresh(self, name: str) -> None:
        """Update what is saved of this rollout, or note why it has to start over."""
        state = self._rollouts.entries.get(name)
        reason = None if state is None else self._start_over_reason(state)
        if reason is None:
            self._restarts.pop(name, None)
        else:
            self._restarts[name] = wire.Restart(name, reason)
        if state is None or reason is not None:
            self._forget(name)
        elif isinstance(state, RetainedResult):
            self._cache_result(state)
        else:
            self._cache_run(state.state_to_save())
        actions = [*state.journal.unrecorded] if isinstance(state, ServerRun | SavedRun) else []
        if isinstance(state, ServerRun) and state.has_keyless_call:
            actions.append(KEYLESS_CALL)
        has_steps = isinstance(state, ServerRun) and state.has_steps
        self._unrecorded.update(name, actions, is_saved=reason is None, has_steps=has_steps)
        if isinstance(state, ServerRun) and reason is None and not state.aligned:
            self._aligning.add(name)
        else:
            self._aligning.discard(name)

    def mark_changed_journals(self) -> None:
        """Mark the runs whose journals have changed, even if they have not reported it."""
        now = map(attrgetter("journal.version"), self._runs.values())
        for name in compress(self._runs, map(ne, now, map(self._cached_at.get, self._runs))):
            self._rollouts.mark_dirty(name)

    def _start_over_reason(self, state: RolloutState) -> str | None:
        """Return the reason why the rollout cannot be saved, or None if it can."""
        if isinstance(state, RetainedResult):
            return None
        reason = state.start_over_reason() if isinstance(state, ServerRun) else None
        return reason if reason is not None or self._saves_runs else wire.RESTART_ONLY

    def _forget(self, name: str) -> None:
        """Remove the rollout from what is saved."""
        self._runs.pop(name, None)
        self._lines.drop(name)
        self._records.pop(name, None)
        self._journals.drop(name)
        self._cached_at.pop(name, None)
        self._repeated_time.forget(name)
        for table in (self._results, *self._lists.values()):
            table.drop(name)

    def _cache_result(self, retained: RetainedResult) -> None:
        """Cache a finished rollout's result, if it has changed."""
        name = retained.rollout_id
        if self._results.entries.get(name) is not retained.reply:
            self._forget(name)
            self._results.put(name, retained.reply)
            self._lists["finished"].put(name, retained.finished())
            self._lists["rows"].put(name, retained.reply.rows)

    def _cache_run(self, run: ServerRun | SavedRun) -> None:
        """Update what the next snapshot saves of an unfinished rollout, if its journal changed."""
        name, version = run.rollout_id, _version(run)
        if self._journals.version(name) != version:
            self._results.drop(name)
            self._lists["finished"].drop(name)
            continuation = continuation_of(run)
            self._runs[name] = run
            self._lines.put(name, trusted_json_line(continuation))
            self._records[name] = version, run.record()
            self._repeated_time.update(name, self._records[name][1])
            self._journals.put(name, version)
            self._cached_at[name] = version[1]
            self._lists["continuations"].put(name, continuation)
            self._lists["rows"].put(name, run.journal.rows())

    def share(self, file: str, restored: Mapping[str, RolloutState]) -> dict[str, Any]:
        """Let the next snapshot reuse the unchanged records of the restored journals.

        Return each record's version, which is a marker for detecting changes, by its key.
        """
        versions: dict[str, Any] = {}
        for name, run in restored.items() if file == "journals" else ():
            if isinstance(run, SavedRun) and run.lines is not None:
                self._runs[name] = run
                self._records[name] = _version(run), run.record()
                versions |= self._journals.restore(name, run.lines, object())
        return versions

    def _journal_line(self, name: str, journal: Record, number: int) -> bytes:
        """Serialize piece `number` of a rollout's journal as one JSON line."""
        return journal_line(self._runs[name], journal, number)

    def export(self) -> PartExport:
        """Return the unfinished runs and the unacknowledged results for a snapshot."""
        runs, results = self._runs, self._results.entries
        lines = self._lines.entries
        records: dict[str, Iterable[Any] | KeyedRecords] = {
            "continuations": KeyedRecords(self._lines, lambda name: (lines[name], lines[name])),
            "journals": KeyedRecords(self._journals.versions, self._journals.line),
            "finished": KeyedRecords(
                self._results,
                lambda name: (results[name], result_line(results[name])),
            ),
        }
        counts = part_counts(runs, results, self._restarts)
        counts |= self._unrecorded.counts()
        if repeated_s := self._repeated_time.total_s:
            counts[REPEAT_TOOL_TIME] = repeated_s
        report = wire.Report(
            "",
            counts=counts,
            restarts=tuple(self._restarts.values()),
            runs_aligning=len(self._aligning),
        )
        return PartExport(records, report, self._lists, without=self.without)


def _version(run: ServerRun | SavedRun) -> Any:
    """Return a value that changes whenever the run's number or journal does."""
    return run.run, run.journal.version


def journal_line(run: ServerRun | SavedRun, journal: Record, number: int) -> bytes:
    """Encode a run's journal as a line of journals.jsonl.

    A long journal is split over several lines, and `number` counts them from 0.
    """
    return trusted_json_line(
        increment_key(number, journal)
        | {
            "rollout_id": run.rollout_id,
            "attempt_index": run.run.attempt_index,
            "lineage": run.lineage,
            "task_digest": run.task_digest,
            "journal": encode_journal(journal),
        }
    )


def result_line(reply: wire.RunReply) -> bytes:
    """Serialize a result as a line of finished.jsonl, or as the response to /run."""
    return trusted_json_line(wire.to_json_data(reply))  # Its result was checked when it ended.
