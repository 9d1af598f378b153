"""Reads the journals and sessions in a job's log, without changing anything (F14)."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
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
from quiesce.participants.data_plane.log_tail import SavedTail, TailStart
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.participant import INSPECTED
from quiesce.participants.data_plane.plane import CAPTURE
from quiesce.participants.data_plane.records import SavedRows
from quiesce.participants.gym.protocol.blob_lines import blob_key, decode_blob
from quiesce.participants.gym.protocol.log_keys import SESSION, journal_keys, session_key
from quiesce.participants.gym.saved.agents import RetainedResult, SavedRun, read_logged_run
from quiesce.participants.gym.saved.logged_results import read_logged_result
from quiesce.participants.histories.archive_format import StoredRow
from quiesce.participants.histories.found import versions_in
from quiesce.query.inspection import is_logged
from quiesce.storage.format.manifest import Manifest
from quiesce.storage.parts.shared_log import FOLDER, TAIL_FACT
from quiesce.util.jsontext import loads


class LoggedWork:
    """The journals and sessions that a snapshot names, and the lines of its tail.

    Attributes:
        changes: The differences between the snapshot's ledger and the newest.
        shared_state_users: The rollouts whose lines end early (F14.12).
    """

    def __init__(
        self, manifest: Manifest, plane: SavedPart, root: Path | None, key: bytes | None
    ) -> None:
        """Read the tail in `root` too, unless that is None."""
        self.changes: Sequence[Any] = ()
        self.shared_state_users = set[str]()
        self._saved = SavedRows(plane, INSPECTED)
        self._lines: dict[str, tuple[LineHead, bytes]] = {}
        self._ids = defaultdict[str, dict[str, str]](dict)  # by partition and key
        self._saved_ids = {line.summary.key: line.id for line in self._saved.log.journals}
        self._is_only_copy = is_logged(manifest)
        if root is None or TAIL_FACT not in manifest.facts["data_plane"]:
            return
        start = msgspec.convert(manifest.facts["data_plane"][TAIL_FACT], TailStart)
        step = manifest.anchor.step if manifest.anchor else None
        tail = SavedTail(root / FOLDER, start, manifest.fence.incarnation, step, key)
        self.changes = tail.changes
        self.shared_state_users = tail.shared_state_users
        for line_id, content in tail.lines():
            head = head_of(content)
            self._lines[line_id] = head, content
            self._ids[head.partition][head.summary.key] = line_id

    def _journal_id(self, key: str, *, is_newest: bool) -> str | None:
        """Return the last line of a key. In 0.4.0, a server's part may be newer than the saved."""
        saved = self._saved_ids if is_newest or self._is_only_copy else {}
        return self._ids[JOURNAL].get(key) or saved.get(key)

    def run_of(self, entry: LedgerEntry) -> SavedRun | RetainedResult | None:
        """Return what the log has of an unfinished rollout's run."""
        keys = journal_keys(entry.rollout_id, entry.lineage, entry.attempt_index)
        ids = (self._journal_id(key, is_newest=entry.expect == "recovery") for key in keys)
        if not (records := list(self._records(next(filter(None, ids), "")))):
            return None
        return read_logged_result(records) or read_logged_run(records, entry.rollout_id)

    def blob_of(self, entry: LedgerEntry, digest: str) -> str | None:
        """Return a text that a rollout's journal refers to, or None if the log lacks it."""
        key = blob_key(entry.rollout_id, entry.lineage, digest)
        line_id = self._journal_id(key, is_newest=True) or ""
        line = self._with_sources(line_id).get(line_id)
        return None if line is None else decode_blob(line.row).text

    def services(self) -> set[str]:
        """Return the services that have logged sessions."""
        keys = chain(self._saved_ids, self._ids[JOURNAL])
        return {key.partition(SESSION)[2] for key in keys if key.count("/") == 1} - {""}

    def session_of(self, entry: LedgerEntry, service: str) -> Iterator[Any]:
        """Yield the records of a rollout's session, as sessions.jsonl has them."""
        key = session_key(entry.rollout_id, entry.lineage, service)
        return self._records(self._journal_id(key, is_newest=False) or "")

    def row(self, partition: str, key: str) -> PackedRow | None:
        line_id = self._ids[partition].get(key, "")
        lines = self._with_sources(line_id)
        return decode_rows(lines, [line_id])[0] if lines else None

    def versions_of(self, keys: Iterable[str]) -> tuple[int, ...]:
        """Return the weight versions of these model calls, without decoding their tokens."""
        saved = self._saved.log.index[CAPTURE]
        lines = []
        older = set[str]()
        for key in keys:
            if line_id := self._ids[CAPTURE].get(key):
                lines.append(parse_line(self._lines[line_id][1]))
            elif key in saved:
                older.add(saved[key][0].id)
        found = self._saved.log.lines(older) if older else {}
        lines += [found[line_id] for line_id in older & found.keys()]
        rows = (msgspec.convert(loads(line.row), StoredRow) for line in lines)
        return versions_in(row.version_columns() for row in rows)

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
