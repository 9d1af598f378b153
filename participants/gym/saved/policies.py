"""Reads and checks a policy server's part of a snapshot.

ledger.jsonl   each rollout's model calls, and its tokens in token mode
rows.jsonl     the keys of those calls' token rows, for other components to read
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Protocol

from attrs import frozen

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.saved.chunked_records import (
    Read,
    SavedIncrements,
    join_increments,
    parse_increment,
)
from quiesce.participants.gym.saved.token_progress import RolloutTokens
from quiesce.participants.gym.saved.token_records import read_tokens
from quiesce.storage.journal.deltas import GrowingList
from quiesce.util import strict
from quiesce.util.reply import call_number


@frozen
class _SavedCall:
    call: str
    digest: str
    row: str


@frozen
class _LedgerLine:
    rollout_id: str
    attempt_index: int
    lineage: int
    calls: tuple[_SavedCall, ...]


@frozen
class _RowsLine:
    rollout_id: str
    rows: tuple[str, ...]


class _HasRow(Protocol):
    @property
    def row(self) -> str: ...


@frozen
class FinishedCall:
    """The digest of a model call's request, and the key of its token row."""

    digest: str
    row: str


@frozen
class SavedLedger[C: _HasRow]:
    """A rollout's model calls by number. `lines` has its records in the snapshot, by file."""

    attempt_index: int
    lineage: int
    calls: dict[int, C]
    tokens: RolloutTokens
    lines: dict[str, SavedIncrements[Any]]

    def rows(self) -> tuple[str, ...]:
        return tuple(self.calls[number].row for number in sorted(self.calls))


def read_part[C: _HasRow](
    read: Read, new_call: Callable[[str, str], C]
) -> tuple[dict[str, SavedLedger[C]], wire.Report]:
    """Return each rollout's ledger, and a report. Raises ValueError if the files are invalid.

    `new_call` takes the arguments of `FinishedCall`. A server passes its own class, because it
    reuses a line only while that holds the very objects of the live ledger.
    """
    ledgers = dict(_ledgers(read("ledger"), new_call))
    rows = dict(_rows(read("rows")))
    index = {name: saved.complete.items for name, saved in rows.items()}
    if index != {name: ledger.rows() for name, ledger in ledgers.items()}:
        raise ValueError("rows.jsonl and ledger.jsonl list different model calls")
    for name, ledger in ledgers.items():
        ledger.lines["rows"] = rows[name]
    return ledgers, report_of(index)


def report_of(rows: Mapping[str, tuple[str, ...]]) -> wire.Report:
    """Return a report with these row keys by rollout, and counts of rollouts and calls."""
    counts = {"rollouts": len(rows), "calls": sum(map(len, rows.values()))}
    return wire.Report(phase="", counts=counts, rows=dict(rows))


def _ledgers[C: _HasRow](
    records: Iterable[Any], new_call: Callable[[str, str], C]
) -> Iterator[tuple[str, SavedLedger[C]]]:
    """Parse the records of ledger.jsonl, and yield each rollout's id and ledger."""
    token_records = defaultdict[str, dict[str, Any]](dict)

    def lines() -> Iterator[tuple[str, int, _LedgerLine, GrowingList[tuple[int, C]]]]:
        """Yield each line's rollout id, part number, parsed record and calls."""
        for number, record in enumerate(records, start=1):
            match record:
                case {"rollout_id": str(rollout_id), "tokens": str(name), "data": data}:
                    token_records[rollout_id][name] = data
                    continue
            line, part, (kept,) = parse_increment(record, 1)
            saved = strict.read(_LedgerLine, line, f"ledger.jsonl:{number}")
            calls = [
                (call_number(entry.call), new_call(entry.digest, entry.row))
                for entry in saved.calls
            ]
            yield saved.rollout_id, part, saved, GrowingList(tuple(calls), (kept,))

    for saved, parts in join_increments(lines()):
        name = saved.rollout_id
        tokens = (
            read_tokens(name, token_records[name]) if name in token_records else RolloutTokens()
        )
        calls = dict(parts.complete.items)
        ledger = SavedLedger(saved.attempt_index, saved.lineage, calls, tokens, {"ledger": parts})
        yield name, ledger


def _rows(records: Iterable[Any]) -> Iterator[tuple[str, SavedIncrements[GrowingList[str]]]]:
    """Parse the records of rows.jsonl, and yield each rollout's id and token row keys."""

    def lines() -> Iterator[tuple[str, int, str, GrowingList[str]]]:
        """Yield each line's rollout id and part number, the id again, and its row keys."""
        for number, record in enumerate(records, start=1):
            line, part, (kept,) = parse_increment(record, 1)
            saved = strict.read(_RowsLine, line, f"rows.jsonl:{number}")
            yield saved.rollout_id, part, saved.rollout_id, GrowingList(saved.rows, (kept,))

    return join_increments(lines())
