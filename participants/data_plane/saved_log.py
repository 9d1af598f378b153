"""Reads the row log of a snapshot, and verifies it line by line (F12.5).

The manifest covers the index, the index has the digest of each row's line, and a line has those of
its sources. So damage to a segment loses only the rows whose lines it has hit.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import NamedTuple

import msgspec

from quiesce.fsm.ports.store import Location
from quiesce.participants.data_plane.log_lines import (
    JOURNAL,
    ParsedLine,
    decode_rows,
    head_of,
    index_name,
)
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN
from quiesce.participants.data_plane.row_index import LoggedRow, read_with_sources
from quiesce.storage.format import names
from quiesce.storage.parts.part import SavedFolder, has_records
from quiesce.storage.parts.shared_log import LogSegment, Place, scan_saved
from quiesce.storage.upgrade.files import RowLog


class SavedRow(NamedTuple):
    """A row, with its tag as JSON and the location of its record in the index."""

    key: str
    tag: str
    row: PackedRow
    location: Location


class SavedRowLog:
    """The intact rows of a snapshot's log. It raises OSError, or ValueError for a bad index.

    Attributes:
        index: Each intact row and the location of its record, by partition and key.
        damaged: The keys of the other rows, by partition.
        journals: The last line of each intact journal or session (F14).
        damaged_journals: How many others there were.
    """

    def __init__(self, saved: SavedFolder) -> None:
        self._saved = saved
        self._found: dict[str, tuple[Place, bytes]] = {}
        self._lines: dict[str, LoggedRow | None] = {}
        self.segments: list[LogSegment] = [
            scan_saved(saved, file.path.rpartition("/")[2], self._on_line)
            for file in saved.files()
            if names.is_row_segment(file.path)
        ]
        self.index: dict[str, dict[str, tuple[LoggedRow, Location]]] = {TRAIN: {}, CAPTURE: {}}
        self.damaged: dict[str, list[str]] = {TRAIN: [], CAPTURE: []}
        for partition, rows in self.index.items():
            for record, location in saved.located(index_name(partition)):
                key, line_id = msgspec.convert(record, tuple[str, str])
                if (row := self._resolve(line_id)) is None:
                    self.damaged[partition].append(key)
                else:
                    rows[key] = row, location
        name = index_name(JOURNAL)
        line_ids = saved.records(name) if has_records(saved, name) else ()
        last_lines = [self._resolve(msgspec.convert(line_id, str)) for line_id in line_ids]
        self.journals = list(filter(None, last_lines))
        self.damaged_journals = len(last_lines) - len(self.journals)

    def _on_line(self, line_id: str, content: bytes, place: Place) -> None:
        # The head is parsed only if the signed index leads to it.
        self._found[line_id] = place, content[: content.find(b"\t") + 1]

    def _resolve(self, wanted: str) -> LoggedRow | None:
        """Return a line, or None if it or one of its sources is damaged."""
        lines = self._lines
        stack = [wanted]  # A long rollout is too deep for recursion.
        while stack:
            line_id = stack.pop()
            if line_id in lines or line_id not in self._found:
                lines.setdefault(line_id, None)
                continue
            place, text = self._found[line_id]
            head = head_of(text)
            if unresolved := [source for source in head.sources if source not in lines]:
                stack += [line_id, *unresolved]
                continue
            sources = tuple(filter(None, map(lines.get, head.sources)))
            is_intact = len(sources) == len(head.sources)
            lines[line_id] = LoggedRow(line_id, head.summary, sources, place) if is_intact else None
        return lines[wanted]

    def lines(self, ids: Iterable[str]) -> dict[str, ParsedLine]:
        """Return those of these lines that are intact, and all that they are built from."""
        rows = list(filter(None, map(self._resolve, ids)))
        return read_with_sources(lambda name: self._saved.open_file(name)[0], rows)

    def listed(self, partition: str) -> Iterator[tuple[str, str, str, Location]]:
        """Yield each row's key, the id of its line, its tag and the location of its record."""
        for key, (line, location) in self.index[partition].items():
            yield key, line.id, line.summary.tag, location


def rows_in(log: RowLog, partition: str) -> Iterator[SavedRow]:
    """Yield a partition's rows run by run, because the rows of a run share their tokens."""

    def run_of(listed: tuple[str, str, str, Location]) -> str:
        return listed[0].partition("/")[0]

    for _, group in groupby(sorted(log.listed(partition), key=run_of), run_of):
        run = list(group)
        ids = [line_id for _, line_id, _, _ in run]
        lines = {line_id: ParsedLine(*line) for line_id, line in log.lines(ids).items()}
        for (key, _, tag, location), row in zip(run, decode_rows(lines, ids), strict=True):
            yield SavedRow(key, tag, row, location)
