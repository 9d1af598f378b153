"""Reads and checks an agent server's part of a snapshot.

continuations.jsonl   exactly one `wire.Continuation` per line, for other components to read
journals.jsonl        the journal of each continuation
finished.jsonl        the results that have not been acknowledged yet
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sized
from typing import Any, Protocol

from attrs import define, field, frozen

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.saved.chunked_records import (
    Read,
    SavedIncrements,
    join_increments,
    parse_increment,
)
from quiesce.storage.journal.journal import Entry, Journal, Record
from quiesce.storage.journal.records import OLDER_FORM, decode_journal
from quiesce.storage.upgrade import upgraded
from quiesce.util import strict


class JournaledRun(Protocol):
    """A live or a saved run."""

    rollout_id: str
    run: wire.RunId
    journal: Journal


@define(eq=False)
class SavedRun:
    """A saved run that no request has continued yet.

    Attributes:
        run: The run as which it will continue.
        lines: Its journal's lines in the snapshot, if the next snapshot may reuse them.
    """

    rollout_id: str
    run: wire.RunId
    lineage: int
    task_digest: str
    journal: Journal
    lines: SavedIncrements[Record] | None = field(default=None, kw_only=True, repr=False)

    def state_to_save(self) -> SavedRun:
        """Return what a snapshot saves, which is this object itself."""
        return self

    def record(self) -> Record:
        """Return an immutable copy of the journal's contents."""
        return self.journal.record()


@frozen
class RetainedResult:
    """A result that is retained until it is acknowledged.

    Attributes:
        incarnation: The incarnation of the run in `reply`.
        restored: Whether it comes from a snapshot, and has not been requested since.
    """

    reply: wire.RunReply
    incarnation: int
    restored: bool = field(default=False)

    @property
    def rollout_id(self) -> str:
        return self.reply.rollout_id

    @property
    def run(self) -> wire.RunId:
        """The id of the run that the result is reported under."""
        return wire.RunId(self.incarnation, self.reply.attempt_index)

    def finished(self) -> wire.ResultRef:
        """Return the rollout id, run number and digest that identify this result in reports."""
        reply = self.reply
        return wire.ResultRef(reply.rollout_id, reply.attempt_index, reply.result_digest)


def continuation_of(state: JournaledRun) -> wire.Continuation:
    """Summarize where a run stopped: its last model call and each tool session's change count."""
    last = state.journal.last_call()
    # The tokens are stored under the key of the run that made the last call.
    made_by = state.run.attempt_index if last is None else last.attempt_index
    return wire.Continuation(
        schema_version=wire.SCHEMA_VERSION,
        rollout_id=state.rollout_id,
        attempt_index=state.run.attempt_index,
        capture_key=wire.capture_key(state.rollout_id, made_by),
        last_committed_model_call_id=None if last is None else last.call,
        resource_state_revisions=dict(state.journal.revisions),
    )


@frozen
class _SavedJournal:
    rollout_id: str
    attempt_index: int
    lineage: int
    task_digest: str
    journal: dict[str, Any]


_Line = tuple[int, _SavedJournal, tuple[int, int]]  # the line's number, its data, `Record.kept`


def part_counts(runs: Sized, results: Sized, restarts: Sized) -> dict[str, int]:
    """Return the numbers of saved runs, results and rollouts that start over, for a report."""
    return {
        "continuations": len(runs),
        "finished": len(results),
        "restarts": len(restarts),
    }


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
        counts=part_counts(runs, retained, ()),
        continuations=tuple(lines),
        rows={**rows, **{result.rollout_id: result.reply.rows for result in retained}},
        finished=tuple(result.finished() for result in retained),
    )


def read_runs(read: Read) -> dict[str, SavedRun]:
    """Read the saved runs from journals.jsonl. Raises ValueError."""
    lines = list(_decode_journals(read))
    # Lines that need a conversion may hold credentials, so they are written again.
    journals = ((name, saved.journal) for name, _, saved, _ in lines)
    outdated = {name for name, data in journals if upgraded("journal", data) is not data}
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


def read_logged_run(records: Iterable[Any], rollout_id: str) -> SavedRun:
    """Read a run from the log's lines, among which a program's has others. Raises ValueError."""
    runs = read_runs(lambda _: (record for record in records if "journal" in record))
    if rollout_id not in runs:
        raise ValueError("the lines have no journal of this rollout")
    return runs[rollout_id]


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
