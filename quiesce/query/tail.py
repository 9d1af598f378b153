"""Reads what a job has logged since its newest snapshot, without changing anything (F14)."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from quiesce.fsm.ports.store import SavedPart
from quiesce.participants.controller.ledger import LedgerEntry
from quiesce.participants.data_plane.log_lines import (
    JOURNAL,
    LineHead,
    ParsedLine,
    decode_rows,
    head_of,
    parse_line,
)
from quiesce.participants.data_plane.log_plane import FOLDER
from quiesce.participants.data_plane.log_tail import FACT, SavedTail, TailStart
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.participant import INSPECTED
from quiesce.participants.data_plane.records import SavedRows
from quiesce.participants.gym.protocol.log_keys import journal_keys, session_key
from quiesce.participants.gym.saved.agents import SavedRun, read_logged_run
from quiesce.storage.format.manifest import Manifest


class LoggedWork:
    """The lines of a snapshot's tail, and the journals that the snapshot has from the log.

    Attributes:
        changes: The differences between the snapshot's ledger and the newest.
    """

    def __init__(self, manifest: Manifest, plane: SavedPart, root: Path, key: bytes | None) -> None:
        start = msgspec.convert(manifest.facts["data_plane"][FACT], TailStart)
        step = manifest.anchor.step if manifest.anchor else None
        tail = SavedTail(root / FOLDER, start, manifest.fence.incarnation, step, key)
        self.changes = tail.changes
        self._saved = SavedRows(plane, INSPECTED)
        self._lines: dict[str, tuple[LineHead, bytes]] = {}
        self._ids = defaultdict[str, dict[str, str]](dict)  # by partition and key
        for line_id, content in tail.lines():
            head = head_of(content)
            self._lines[line_id] = head, content
            self._ids[head.partition][head.summary.key] = line_id

    def run_of(self, entry: LedgerEntry) -> SavedRun | None:
        """Return an unfinished rollout's run, if the log has more of it than its server saved."""
        keys = journal_keys(entry.rollout_id, entry.lineage, entry.attempt_index)
        ids = self._ids[JOURNAL]
        if entry.expect == "recovery":
            ids = {line.summary.key: line.id for line in self._saved.log.journals} | ids
        line_id = next(filter(None, map(ids.get, keys)), "")
        records = list(self._records(line_id))
        return read_logged_run(records, entry.rollout_id) if records else None

    def session_of(self, entry: LedgerEntry, service: str) -> Iterator[Any]:
        """Yield the records of a rollout's session, as sessions.jsonl has them."""
        key = session_key(entry.rollout_id, entry.lineage, service)
        return self._records(self._ids[JOURNAL].get(key, ""))

    def row(self, partition: str, key: str) -> PackedRow | None:
        line_id = self._ids[partition].get(key, "")
        lines = self._with_sources(line_id)
        return decode_rows(lines, [line_id])[0] if lines else None

    def _records(self, line_id: str) -> Iterator[Any]:
        return (json.loads(line.row) for line in self._with_sources(line_id).values())

    def _with_sources(self, line_id: str) -> dict[str, ParsedLine]:
        """Return a line and all that it is built from, or nothing if one of them is missing."""
        lines: dict[str, ParsedLine] = {}
        older = set[str]()
        wanted = [line_id] if line_id else []
        for name in wanted:
            if name not in self._lines:
                older.add(name)
            elif name not in lines:
                head, content = self._lines[name]
                lines[name] = parse_line(content)
                wanted += head.sources
        saved = self._saved.log.lines(older) if older else {}
        return saved | lines if older <= saved.keys() else {}
