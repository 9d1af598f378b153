"""Manual pruning of a root on which no controller is running (F4.5, F4.6)."""

from __future__ import annotations

from pathlib import Path

from attrs import frozen

from quiesce.storage.disk import durable, tree
from quiesce.storage.folder.catalog import Catalog, CatalogEntry, read_catalog
from quiesce.storage.folder.reader import verify_snapshot
from quiesce.storage.folder.root import Root
from quiesce.storage.format import names
from quiesce.storage.format.selection import surplus


@frozen
class Rule:
    """Selects the snapshots to delete.

    Attributes:
        keep: How many snapshots of the current line to retain, at least 1. None retains all.
        older_than_s: Of the rest of the current line, delete only those at least this old.
        left_s: Delete snapshots that left the current line at least this long ago. None retains
            all.
    """

    keep: int | None = None
    older_than_s: float = 0.0
    left_s: float | None = None

    def __attrs_post_init__(self) -> None:
        if self.keep is not None and self.keep < 1:
            raise ValueError(f"keep must be at least 1, not {self.keep!r}")

    def lets_go(self, found: Catalog, now_s: float) -> list[CatalogEntry]:
        """Return the snapshots that may be deleted, oldest first.

        The newest of the current line is never included, and nothing is if that line is empty. A
        snapshot is also retained if the decision depends on a time that is unknown.
        """
        if found.newest is None:  # Only abandoned snapshots exist, so retain them.
            return []
        keep = len(found.eligible) if self.keep is None else self.keep
        beyond = surplus(found.eligible, found.newest, keep, frozenset(), lambda _: None)
        return [
            entry
            for entry in found.snapshots
            if (self._left_long_ago(entry, now_s) if entry.left else entry.id in beyond)
            and self._old_enough(entry, now_s)
        ]

    def _left_long_ago(self, entry: CatalogEntry, now_s: float) -> bool:
        """Return whether the snapshot was abandoned at least `left_s` seconds ago."""
        since_s = entry.left.since_s if entry.left else None
        if self.left_s is None or since_s is None:
            return False
        return now_s - max(since_s, entry.created_s or 0.0) >= self.left_s

    def _old_enough(self, entry: CatalogEntry, now_s: float) -> bool:
        """Return whether `older_than_s` allows deleting it. Abandoned snapshots always pass."""
        if entry.left or not self.older_than_s:
            return True
        return entry.created_s is not None and now_s - entry.created_s >= self.older_than_s


@frozen
class Pruned:
    """A snapshot selected for deletion. `problem` says why deleting it failed, if it did."""

    seen: CatalogEntry
    size_bytes: int
    problem: str | None = None


def prune(path: Path, rule: Rule, now_s: float, *, key: bytes | None = None) -> list[Pruned]:
    """Delete the snapshots that `rule` selects, under the root's lock.

    Raises:
        BlockingIOError: Another process holds the root.
        OSError: The disk failed.
        ValueError: The lineage records contradict each other.
        SnapshotRejected: The newest snapshot of the current line is damaged. Nothing is deleted,
            because a restore may need an older one.
    """
    root = Root(path)
    with root.locked_as_it_is():
        chosen = would_prune(path, rule, now_s, key=key)
        if chosen:
            durable.fsync_root(path)  # Make the newest durable before deleting older ones (F4).
        return [_let_go(root, pruned) for pruned in chosen]


def would_prune(path: Path, rule: Rule, now_s: float, *, key: bytes | None = None) -> list[Pruned]:
    """Return what `prune` would delete, without the lock and without changing anything.

    Raises like `prune`.
    """
    found = read_catalog(path, key)
    chosen = rule.lets_go(found, now_s)
    if chosen:
        verify_snapshot(path / str(found.newest), key)
    return [Pruned(entry, _size_bytes(path / entry.id)) for entry in chosen]


def _size_bytes(folder: Path) -> int:
    sizes = tree.files_below(folder, strict=False).values()
    return sum(size for size in sizes if size != tree.NOT_A_FILE)


def _let_go(root: Root, pruned: Pruned) -> Pruned:
    """Delete the snapshot, and return its entry, with `problem` set if that failed."""
    try:
        root.claim(pruned.seen.id, durably=True)
    except OSError as error:
        return Pruned(pruned.seen, 0, str(error))
    rest = [n for n in durable.names_in(root.path) if n.startswith(f"trash_{pruned.seen.id}_")]
    if any(names.is_trash(name) for name in rest):
        return Pruned(
            pruned.seen, 0, f"not all of it could be deleted: the next start sweeps {rest}"
        )
    return pruned
