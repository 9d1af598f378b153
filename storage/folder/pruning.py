"""Pruning by hand, where no controller is at work: what may go, and letting it go (F4.5, F4.6)."""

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
    """keep: how many of the current line stay, at least 1 (None: all of them). older_than_s: of
    those beyond it, only what was written so long ago goes. left_s: what is off the line goes if
    it was left so long ago (None: all of it stays)."""

    keep: int | None = None
    older_than_s: float = 0.0
    left_s: float | None = None

    def __attrs_post_init__(self) -> None:
        if self.keep is not None and self.keep < 1:
            raise ValueError(f"keep must be at least 1, not {self.keep!r}")

    def lets_go(self, found: Catalog, now_s: float) -> list[CatalogEntry]:
        """What may be deleted, oldest first: never the newest of the current line, nothing where
        there is none, not what is off it with nobody knowing since when, nor by age what cannot
        say its own."""
        if found.newest is None:  # what was left behind is all there is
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
        since_s = entry.left.since_s if entry.left else None
        if self.left_s is None or since_s is None:
            return False
        return now_s - max(since_s, entry.created_s or 0.0) >= self.left_s

    def _old_enough(self, entry: CatalogEntry, now_s: float) -> bool:
        if entry.left or not self.older_than_s:
            return True
        return entry.created_s is not None and now_s - entry.created_s >= self.older_than_s


@frozen
class Pruned:
    """problem: why it is not, or not wholly, gone; None if it is (or would be)."""

    seen: CatalogEntry
    size_bytes: int
    problem: str | None = None


def prune(path: Path, rule: Rule, now_s: float, *, key: bytes | None = None) -> list[Pruned]:
    """Delete what `rule` lets go, under the root's lock.

    Raises BlockingIOError naming who has the root, OSError, ValueError as `read_catalog`, and
    `SnapshotRejected` when the newest of the current line is not whole: an older one may be what
    is restored then, so nothing is deleted.
    """
    root = Root(path)
    with root.locked_as_it_is():
        chosen = would_prune(path, rule, now_s, key=key)
        if chosen:
            durable.fsync_root(path)  # the newest is durable before an older one goes (F4)
        return [_let_go(root, pruned) for pruned in chosen]


def would_prune(path: Path, rule: Rule, now_s: float, *, key: bytes | None = None) -> list[Pruned]:
    """What `prune` would delete. Changes nothing and needs no lock. Raises as `prune`."""
    found = read_catalog(path, key)
    chosen = rule.lets_go(found, now_s)
    if chosen:
        verify_snapshot(path / str(found.newest), key)
    return [Pruned(entry, _size_bytes(path / entry.id)) for entry in chosen]


def _size_bytes(folder: Path) -> int:
    sizes = tree.files_below(folder, strict=False).values()
    return sum(size for size in sizes if size != tree.NOT_A_FILE)


def _let_go(root: Root, pruned: Pruned) -> Pruned:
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
