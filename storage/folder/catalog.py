"""Lists a root's snapshots for display, and says which are on the current line (F6.4).

This only reads and takes no lock, so it works while a controller is running. The current line is
the set of snapshots that `restore()` chooses from. For any other snapshot, the lineage records tell
why it was abandoned.
"""

from __future__ import annotations

import enum
import errno
from datetime import UTC, datetime
from pathlib import Path

from attrs import frozen

from quiesce.storage.disk import durable
from quiesce.storage.folder.reader import Summary, list_snapshots
from quiesce.storage.folder.root import read_records
from quiesce.storage.format import names
from quiesce.storage.format.lineage import Record, eligible, left_behind


class AbandonReason(enum.Enum):
    """Why a snapshot is not on the current line."""

    WENT_BACK = "left by going back to {to} on {on}"
    FROM_NOTHING = "left by a start from nothing on {on}"
    REPLACED = "taken by a controller that another one had replaced on {on}"
    UNKNOWN = "no controller of this root says that it took it; was it copied here?"


@frozen
class Abandonment:
    """Why and when a snapshot left the current line.

    Attributes:
        since_s: The time in seconds since the epoch, or None if it is unknown.
        to: The snapshot that was restored instead, if any.
    """

    why: AbandonReason
    since_s: float | None = None
    to: str | None = None

    def __str__(self) -> str:
        on = "?" if self.since_s is None else utc(self.since_s)
        return self.why.value.format(to=self.to, on=on)


@frozen
class CatalogEntry:
    """One snapshot. `left` is None on the current line, and `durable` is None if unknown."""

    summary: Summary
    left: Abandonment | None
    durable: bool | None

    @property
    def id(self) -> str:
        return self.summary.id

    @property
    def created_s(self) -> float | None:
        """When it was written, in seconds since the epoch; None if its manifest is refused."""
        try:
            return datetime.fromisoformat(self.summary.created_at or "").timestamp()
        except ValueError:
            return None


@frozen
class Catalog:
    """A root's `snapshots`, oldest first, and the `eligible` current line, newest first."""

    root: Path
    snapshots: tuple[CatalogEntry, ...]
    eligible: tuple[str, ...]

    @property
    def newest(self) -> str | None:
        """The id that a plain `restore()` would use."""
        return next(iter(self.eligible), None)

    def of(self, snapshot: str) -> CatalogEntry:
        """Return the entry with this id, or raise FileNotFoundError."""
        for entry in self.snapshots:
            if entry.id == snapshot:
                return entry
        raise FileNotFoundError(errno.ENOENT, "no such snapshot", str(self.root / snapshot))


def read_catalog(path: Path, key: bytes | None = None) -> Catalog:
    """Read a root's catalog. Raises OSError, or ValueError for contradictory lineage records."""
    records = read_records(path) if durable.exists(path / "lineage") else []
    # Omit snapshots that were pruned during the listing, instead of reporting them as damaged.
    found = [summary for summary in list_snapshots(path, key) if durable.exists(path / summary.id)]
    on_line = tuple(eligible([summary.id for summary in found], records))
    left = {
        entry.snapshot: entry.by
        for entry in left_behind([summary.id for summary in found], records)
    }
    last = max((record.at[0] for record in records), default=0)
    seen = []
    for summary in found:
        if summary.id in left:
            seen.append(CatalogEntry(summary, _left(left[summary.id]), None))
        else:
            # A later controller fsynced the root at its start, before it recorded anything (F6).
            is_durable = True if names.order_of(summary.id)[0] < last else None
            seen.append(CatalogEntry(summary, None, is_durable))
    return Catalog(path, tuple(seen), on_line)


def utc(seconds: float) -> str:
    """Format seconds since the epoch as an ISO 8601 time in UTC."""
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="seconds")


def _left(by: Record | None) -> Abandonment:
    """Return why and when a snapshot was abandoned, given the lineage record that did it."""
    if by is None:
        return Abandonment(AbandonReason.UNKNOWN)
    if by.on_purpose:
        return Abandonment(AbandonReason.WENT_BACK, by.made_s, by.restored)
    if by.restored is None:
        return Abandonment(AbandonReason.FROM_NOTHING, by.made_s)
    return Abandonment(AbandonReason.REPLACED, by.made_s, by.restored)
