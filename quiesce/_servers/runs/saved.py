"""Writes and reads an agent server's part of a snapshot.

continuations.jsonl   exactly one `wire.Continuation` per line, for other components to read
journals.jsonl        the journal of each continuation
finished.jsonl        the results that have not been acknowledged yet
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sized
from itertools import compress
from operator import attrgetter, ne
from typing import Any

from attrs import frozen

from quiesce._servers.hold.part import (
    ExportCache,
    KeyedRecords,
    PartExport,
    Read,
    trusted_json_line,
)
from quiesce._servers.runs.rollout_states import (
    RetainedResult,
    RolloutState,
    SavedRun,
    ServerRun,
    continuation_of,
)
from quiesce.fsm.ports import strict
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.branching import ALIGNING
from quiesce.participants.gym.protocol.deltas import TrackedDict
from quiesce.participants.gym.protocol.forecast import UnrecordedCounts
from quiesce.participants.gym.saved.chunked_records import (
    GrowingRecords,
    increment_key,
    join_increments,
    parse_increment,
)
from quiesce.storage.journal.journal import Entry, Journal, Record
from quiesce.storage.journal.records import (
    OLDER_FORM,
    VERSION,
    decode_journal,
    encode_journal,
)


@frozen
class _SavedJournal:
    rollout_id: str
    attempt_index: int
    lineage: int
    task_digest: str
    journal: dict[str, Any]


_Line = tuple[int, _SavedJournal, tuple[int, int]]  # the line's number, its data, `Record.kept`


class AgentPart(ExportCache):
    """The cached state that an agent server saves in a snapshot."""

    def __init__(self, rollouts: TrackedDict[RolloutState], *, saves_runs: bool) -> None:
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
        actions = state.journal.unrecorded if isinstance(state, ServerRun | SavedRun) else ()
        self._unrecorded.update(name, actions, is_saved=reason is None)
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
        counts = _counts(runs, results, self._restarts)
        counts |= {ALIGNING: len(self._aligning)} if self._aligning else {}
        counts |= self._unrecorded.counts()
        report = wire.Report("", counts=counts, restarts=tuple(self._restarts.values()))
        return PartExport(records, report, self._lists, without=self.without)


def _counts(runs: Sized, results: Sized, restarts: Sized) -> dict[str, int]:
    """Return the numbers of saved runs, results and rollouts that start over, for a report."""
    return {
        "continuations": len(runs),
        "finished": len(results),
        "restarts": len(restarts),
    }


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


def read_part(read: Read) -> tuple[dict[str, SavedRun | RetainedResult], wire.Report]:
    """Load an agent server's snapshot files, and return its rollouts by id and a report.

    `read(name)` yields the records of one file. Raises ValueError if they are invalid.
    """
    lines, runs = list[wire.Continuation](), list[SavedRun]()
    for line, run in _read_continuations(read):
        lines.append(line)
        runs.append(run)
    retained = list(_parse_results(read("finished")))
    found: list[SavedRun | RetainedResult] = [*runs, *retained]
    rollouts = {saved.rollout_id: saved for saved in found}
    if len(rollouts) != len(found):
        raise ValueError("The snapshot lists a rollout twice.")
    rows = {run.rollout_id: run.journal.rows() for run in runs}
    return rollouts, wire.Report(
        phase="",
        counts=_counts(runs, retained, ()),
        continuations=tuple(lines),
        rows={**rows, **{result.rollout_id: result.reply.rows for result in retained}},
        finished=tuple(result.finished() for result in retained),
    )


def read_runs(read: Read) -> dict[str, SavedRun]:
    """Read the saved runs from journals.jsonl. Raises ValueError."""
    lines = list(_decode_journals(read))
    # Lines of earlier releases may hold credentials and whole prompts, so they are written again.
    outdated = {name for name, _, saved, _ in lines if saved.journal["version"] != VERSION}
    return {
        saved.rollout_id: SavedRun(
            rollout_id=saved.rollout_id,
            run=wire.RunId(0, saved.attempt_index),
            lineage=saved.lineage,
            task_digest=saved.task_digest,
            journal=Journal(parts.complete),
            lines=None if saved.rollout_id in outdated else parts,
        )
        for saved, parts in join_increments(lines)
    }


def _read_continuations(read: Read) -> Iterator[tuple[wire.Continuation, SavedRun]]:
    """Yield each unfinished rollout in a snapshot, as a summary of where it stopped and its run.

    `read(name)` yields the records of one file. Raises ValueError if the two disagree.
    """
    runs = read_runs(read)
    for number, record in enumerate(read("continuations"), start=1):
        line = strict.read(wire.Continuation, record, f"continuations.jsonl:{number}")
        run = runs.pop(line.rollout_id, None)
        if run is None:
            raise ValueError(
                f"Rollout {line.rollout_id} is in continuations.jsonl, but missing from "
                "journals.jsonl."
            )
        if line != continuation_of(run):
            raise ValueError(
                f"The line of {line.rollout_id} in continuations.jsonl does not match its journal."
            )
        last = run.journal.last_call()
        if last is not None and last.attempt_index > line.attempt_index:
            raise ValueError(
                f"The journal of {line.rollout_id} has call {last.call} from a later run than the "
                "saved one."
            )
        yield line, run
    if runs:
        raise ValueError(
            f"Rollout {next(iter(runs))} is in journals.jsonl, but missing from "
            "continuations.jsonl."
        )


def _decode_journals(read: Read) -> Iterator[tuple[str, int, _SavedJournal, Record]]:
    """Yield the rollout id, number, record and contents of each piece in journals.jsonl.

    A journal's pieces are decoded in order, because each may quote replies from earlier ones.
    """
    latest: dict[str, tuple[Entry, ...]] = {}
    for number, saved, kept in _in_order(_journal_lines(read)):
        part = decode_journal(saved.journal, kept, latest.get(saved.rollout_id, ()))
        latest[saved.rollout_id] = part.earlier + part.entries
        yield saved.rollout_id, number, saved, part


def _in_order(lines: Iterable[_Line]) -> Iterator[_Line]:
    """Yield the pieces of saved journals so that each journal's come in ascending order.

    First pieces are yielded at once, so that most lines are not held in memory.
    """
    later = list[_Line]()
    for line in lines:
        if line[0]:
            later.append(line)
        else:
            yield line
    yield from sorted(later, key=lambda line: line[0])


def _journal_lines(read: Read) -> Iterator[_Line]:
    """Parse journals.jsonl, in which a long journal is split over several lines.

    For each line, yield its index among that journal's lines, its parsed record, and the numbers of
    calls and events in the journal's earlier lines.
    """
    for number, record in enumerate(read("journals"), start=1):
        where = f"journals.jsonl:{number}"
        if not isinstance(record, dict) or "journal" not in record:
            raise ValueError(f"{where}: {OLDER_FORM}")
        line, part, (entries, events) = parse_increment(record, 2)
        yield part, strict.read(_SavedJournal, line, where), (entries, events)


def _parse_results(records: Iterable[Any]) -> Iterator[RetainedResult]:
    """Parse the records of finished.jsonl into results that await acknowledgement."""
    for number, record in enumerate(records, start=1):
        reply = strict.read(wire.RunReply, record, f"finished.jsonl:{number}")
        yield RetainedResult(reply, incarnation=0, restored=True)
