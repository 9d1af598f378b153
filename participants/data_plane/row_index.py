"""What the trainer holds of the row log: where each row is, and which segments it needs (F12)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import chain

import msgspec

from quiesce.participants.data_plane.log_lines import IndexRecord
from quiesce.storage.parts.shared_log import LogSegment


class LoggedRow(msgspec.Struct, eq=False, gc=False):
    """A reference to a row. The row stays readable as long as this object exists."""

    record: IndexRecord
    segments: tuple[LogSegment, ...]


def reference(record: IndexRecord, segment_named: Callable[[str], LogSegment]) -> LoggedRow:
    """Retain the segments of a row. Raises KeyError if one is gone."""
    earlier = tuple(map(segment_named, record.summary.needs))
    # Rows share these strings, which would otherwise be most of the index.
    record.summary.needs = tuple([segment.file.path for segment in earlier])
    return LoggedRow(record, (*earlier, segment_named(record.position.segment)))


class RowIndex:
    """The rows of one partition. It tracks what a save needs, so that none visits every row.

    Attributes:
        rows: The rows by key, in the order of their lines. Only this class may change it.
    """

    def __init__(self, rows: Iterable[LoggedRow] = ()) -> None:
        self.rows = {row.record.summary.key: row for row in rows}
        self._changed = set[str]()
        self._uses = Counter(chain.from_iterable(row.segments for row in self.rows.values()))

    def segments(self) -> set[LogSegment]:
        """Return the segments that at least one row needs."""
        return set(self._uses)

    def take_changes(self) -> set[str]:
        """Return the keys that were put or removed since the last call."""
        changed = self._changed
        self._changed = set()
        return changed

    def put(self, key: str, row: LoggedRow) -> None:
        if (replaced := self.pop(key)) is not None:  # The rollout's later lines may use its tokens.
            row.segments = tuple({*row.segments, *replaced.segments})
        self.rows[key] = row
        self._changed.add(key)
        self._uses.update(row.segments)

    def pop(self, key: str) -> LoggedRow | None:
        if (row := self.rows.pop(key, None)) is not None:
            self._changed.add(key)
            for segment in row.segments:
                self._uses[segment] -= 1
                if not self._uses[segment]:
                    del self._uses[segment]
        return row
