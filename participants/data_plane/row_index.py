"""What the trainer holds of the row log: each row's line, and where those lines are (F12)."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Any

import msgspec

from quiesce.participants.data_plane.log_lines import (
    JOURNAL,
    LineHead,
    ParsedLine,
    RowSummary,
    parse_line,
)
from quiesce.storage.parts.shared_log import LogSegment, OpenSegment, Place, read_lines


class LoggedRow(msgspec.Struct, eq=False, gc=False):
    """A reference to a row's line. The row stays on the disk as long as this object exists.

    A large job has millions. They form no cycles, so the garbage collector need not visit them.

    Attributes:
        sources: The earlier lines that it is built from.
        place: Where the line is now, or None if it was damaged and so could not be moved.
        uses: How many keys and live lines need it.
    """

    id: str
    summary: RowSummary
    sources: tuple[LoggedRow, ...]
    place: Place | None
    uses: int = 0

    def __repr__(self) -> str:
        return f"LoggedRow({self.id!r}, {self.summary.key!r})"

    @property
    def tag(self) -> dict[str, Any]:
        return {} if self.summary.tag == "{}" else json.loads(self.summary.tag)


class RowsDamaged(KeyError):
    """The disk no longer holds these rows as they were written, so they count as missing."""

    def __init__(self, keys: Collection[str]) -> None:
        super().__init__(f"the stored tokens of {min(keys)} are damaged")
        self.keys = keys


def read_with_sources(
    open_segment: OpenSegment, rows: Collection[LoggedRow]
) -> dict[str, ParsedLine]:
    """Return these lines and all that they are built from, by id. Raises `RowsDamaged`."""
    needed = _places_with_sources(rows)
    lines = {name: parse_line(content) for name, content in read_lines(open_segment, needed)}
    if lost := needed.keys() - lines.keys():
        damaged = (row for row in rows if not lost.isdisjoint(_places_with_sources([row])))
        raise RowsDamaged([row.summary.key for row in damaged])
    return lines


def with_sources(rows: Iterable[LoggedRow]) -> list[LoggedRow]:
    """Return these lines, followed by those that they are built from, the nearest first."""
    unique: dict[str, LoggedRow] = {}
    found = list(rows)
    for row in found:
        if row.id not in unique:
            unique[row.id] = row
            found += row.sources
    return list(unique.values())


def _places_with_sources(rows: Iterable[LoggedRow]) -> dict[str, Place | None]:
    return {row.id: row.place for row in with_sources(rows)}


class RowIndex:
    """The rows of a log. It tracks what a save needs, so that none visits every row.

    Only this class may change its attributes.

    Attributes:
        rows: The rows by partition and key, in the order of their lines.
        ids: The same with only each line's id, which a save can keep without retaining the line.
        live: The lines that these rows need, by id.
        segments: The same lines by segment, as ordered sets.
    """

    def __init__(self) -> None:
        self.rows = defaultdict[str, dict[str, LoggedRow]](dict)
        self.ids = defaultdict[str, dict[str, str]](dict)
        self.live: dict[str, LoggedRow] = {}
        self.segments: dict[LogSegment, dict[LoggedRow, None]] = {}
        self._live_bytes = defaultdict[LogSegment, int](int)
        self._replaced = defaultdict[tuple[str, str], list[LoggedRow]](list)
        self._changed = defaultdict[str, set[str]](set)

    @property
    def live_bytes(self) -> int:
        return sum(self._live_bytes.values())

    def take_changes(self, partition: str) -> set[str]:
        """Return the keys that were put or removed since the last call."""
        return self._changed.pop(partition, set())

    def add_line(self, line_id: str, head: LineHead, place: Place) -> None:
        """Make a new line of the log the row of its key."""
        live = self.live
        if (row := live.get(line_id)) is not None:
            if row.place is not None:  # Its writer had an error, so the first copy may disappear.
                row.place.segment.is_suspect = True
            self.move(row, place)
        else:
            try:
                sources = tuple([live[source] for source in head.sources])
            except KeyError:  # Its rollout has ended, and the earlier turns are deleted.
                self.pop(head.partition, head.summary.key)
                return
            row = LoggedRow(line_id, head.summary, sources, place)
        self.put(head.partition, row)

    def put(self, partition: str, row: LoggedRow) -> None:
        key = row.summary.key
        replaced = self.rows[partition].pop(key, None)
        self.rows[partition][key] = row
        self.ids[partition][key] = row.id
        self._changed[partition].add(key)
        needed = [row]
        for line in needed:
            line.uses += 1
            if line.uses == 1:
                self.live[line.id] = line
                self._occupy(line)
                needed += line.sources
        if replaced is not None and partition == JOURNAL:  # A line builds only on the last one.
            self._release([replaced])
        elif replaced is not None:
            self._replaced[partition, key].append(replaced)  # Later lines may use its tokens.

    def pop(self, partition: str, key: str) -> None:
        if (row := self.rows[partition].pop(key, None)) is None:
            return
        del self.ids[partition][key]
        self._changed[partition].add(key)
        self._release([row, *self._replaced.pop((partition, key), ())])

    def _release(self, released: list[LoggedRow]) -> None:
        for line in released:
            line.uses -= 1
            if not line.uses:
                self.live.pop(line.id, None)
                self._vacate(line)
                released += line.sources

    def move(self, line: LoggedRow, place: Place | None) -> None:
        """Note a live line's new place."""
        self._vacate(line)
        line.place = place
        self._occupy(line)

    def lines_to_move(self, newest: LogSegment | None, limit_bytes: int) -> list[LoggedRow]:
        """Return the live lines of the segments to empty next, which have about `limit_bytes`.

        The emptiest segments go until the others are half live on average. Small segments join
        them, which keeps the files few and copies a line only a few times.
        """
        live = self._live_bytes
        sizes = {each: each.file.size_bytes for each in live if each is not newest}
        excess_bytes = sum(size - 2 * live[each] for each, size in sizes.items())
        chosen: dict[LogSegment, None] = {}
        moved_bytes = 0
        for each in sorted(sizes, key=lambda it: sizes[it] / live[it], reverse=True):
            if (each.is_damaged or excess_bytes > 0) and moved_bytes < limit_bytes:
                chosen[each] = None
                moved_bytes += live[each]
                excess_bytes -= sizes[each] - live[each]
        for each in sorted(sizes, key=sizes.__getitem__):
            fits = sizes[each] <= min(2 * moved_bytes, limit_bytes - moved_bytes)
            if fits and each not in chosen:
                chosen[each] = None
                moved_bytes += live[each]
        return [line for each in chosen for line in self.segments[each]]

    def _occupy(self, line: LoggedRow) -> None:
        if (place := line.place) is not None:
            self.segments.setdefault(place.segment, {})[line] = None
            self._live_bytes[place.segment] += place.size_bytes

    def _vacate(self, line: LoggedRow) -> None:
        if (place := line.place) is not None:
            del self.segments[place.segment][line]
            self._live_bytes[place.segment] -= place.size_bytes
            if not self.segments[place.segment]:
                del self.segments[place.segment], self._live_bytes[place.segment]
