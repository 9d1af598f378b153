"""What an operator does to a root: list, prune, adopt and sign its snapshots."""

from __future__ import annotations

import contextlib
import enum
import errno
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

from attrs import frozen

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.storage.disk import durable, tree
from quiesce.storage.folder.access import sign_command
from quiesce.storage.folder.reader import (
    SnapshotSummary,
    check_restorable,
    list_snapshots,
    manifest_bytes,
    manifest_in,
    read_manifest,
    verify_snapshot,
)
from quiesce.storage.folder.root import Root, read_identity, read_records
from quiesce.storage.format import names
from quiesce.storage.format.lineage import LineageRecord, abandoned_snapshots, eligible, prunable
from quiesce.storage.format.manifest import Manifest, check_root, encode, is_signed

# -- listing (F6.4) --------------------------------------------------------------------------------
# This only reads and takes no lock, so it works while a controller is running. The current line is
# the set of snapshots that `restore()` chooses from. For any other snapshot, the lineage records
# tell why it was abandoned.


class AbandonReason(enum.Enum):
    """Why a plain `restore()` ignores a snapshot."""

    WENT_BACK = "left by going back to {to} on {on}"
    FROM_NOTHING = "left by a start from nothing on {on}"
    REPLACED = "taken by a controller that another one had replaced on {on}"
    UNKNOWN = "no controller of this root has recorded it; was it copied here?"


@frozen
class Abandonment:
    """Why and since when a plain `restore()` ignores a snapshot.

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
    """One snapshot in the listing of a root.

    `left` says why and when the job abandoned the snapshot by continuing from another, if it did.
    `durable` says whether the snapshot is safely on disk, and is None if that is unknown.
    """

    summary: SnapshotSummary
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
    """A root's `snapshots`, oldest first, and the ids `eligible` for a restore, newest first."""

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
    """List a root's snapshots, with which of them a restore may choose and which were abandoned.

    Raises OSError, or ValueError for contradictory lineage records.
    """
    records = read_records(path) if durable.exists(path / "lineage") else []
    # Omit snapshots that were pruned during the listing, instead of reporting them as damaged.
    found = [summary for summary in list_snapshots(path, key) if durable.exists(path / summary.id)]
    on_line = tuple(eligible([summary.id for summary in found], records))
    left = {
        entry.snapshot: entry.by
        for entry in abandoned_snapshots([summary.id for summary in found], records)
    }
    last = max((record.at[0] for record in records), default=0)
    seen = []
    for summary in found:
        if summary.id in left:
            seen.append(CatalogEntry(summary, _abandonment(left[summary.id]), None))
        else:
            # A later controller fsynced the root at its start, before it recorded anything (F6).
            is_durable = True if names.order_of(summary.id)[0] < last else None
            seen.append(CatalogEntry(summary, None, is_durable))
    return Catalog(path, tuple(seen), on_line)


def utc(seconds: float) -> str:
    """Format seconds since the epoch as an ISO 8601 time in UTC."""
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="seconds")


def _abandonment(by: LineageRecord | None) -> Abandonment:
    """Return why and when a snapshot was abandoned, given the record of the restore that did it."""
    if by is None:
        return Abandonment(AbandonReason.UNKNOWN)
    if by.on_purpose:
        return Abandonment(AbandonReason.WENT_BACK, by.made_s, by.restored)
    if by.restored is None:
        return Abandonment(AbandonReason.FROM_NOTHING, by.made_s)
    return Abandonment(AbandonReason.REPLACED, by.made_s, by.restored)


# -- manual pruning -------------------------------------------------------------------------------


@frozen
class PruneRule:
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

    def select(self, found: Catalog, now_s: float) -> list[CatalogEntry]:
        """Return the snapshots that may be deleted, oldest first.

        The snapshot that `restore()` would choose by default is always retained. If there is no
        such snapshot, all are retained. So is any whose age matters to the rule but is unknown.
        """
        if found.newest is None:  # Only abandoned snapshots exist, so retain them.
            return []
        keep = len(found.eligible) if self.keep is None else self.keep
        beyond = prunable(found.eligible, found.newest, keep, frozenset(), lambda _: None)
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
        """Return whether the snapshot is at least `older_than_s` old, or no such limit is set.

        The limit does not apply to snapshots that a restore has abandoned.
        """
        if entry.left or not self.older_than_s:
            return True
        return entry.created_s is not None and now_s - entry.created_s >= self.older_than_s


@frozen
class Pruned:
    """A snapshot selected for deletion. `problem` says why deleting it failed, if it did."""

    seen: CatalogEntry
    size_bytes: int
    problem: str | None = None


def prune(path: Path, rule: PruneRule, now_s: float, *, key: bytes | None = None) -> list[Pruned]:
    """Delete the snapshots that `rule` selects, under the root's lock.

    Raises:
        BlockingIOError: Another process holds the root.
        OSError: The disk failed.
        ValueError: The records of trainer starts and restores contradict each other.
        SnapshotRejected: The snapshot that a restore would use is damaged. Nothing is deleted,
            because a restore may need an older one.
    """
    root = Root(path)
    with root.maintenance_lock():
        chosen = would_prune(path, rule, now_s, key=key)
        if chosen:
            durable.fsync_root(path)  # Make the newest durable before deleting older ones (F4).
        return [_delete(root, pruned) for pruned in chosen]


def would_prune(
    path: Path, rule: PruneRule, now_s: float, *, key: bytes | None = None
) -> list[Pruned]:
    """Return the snapshots that `rule` would delete, without locking or changing the root.

    Raises OSError, ValueError for contradictory lineage records, or `SnapshotRejected` if the
    newest snapshot is damaged.
    """
    found = read_catalog(path, key)
    chosen = rule.select(found, now_s)
    if chosen:
        verify_snapshot(path / str(found.newest), key)
    return [Pruned(entry, _size_bytes(path / entry.id)) for entry in chosen]


def _size_bytes(folder: Path) -> int:
    sizes = tree.files_below(folder, strict=False).values()
    return sum(size for size in sizes if size != tree.NOT_A_FILE)


def _delete(root: Root, pruned: Pruned) -> Pruned:
    """Delete the snapshot, and return its entry, with `problem` set if that failed."""
    try:
        root.delete_folder(pruned.seen.id, durably=True)
    except OSError as error:
        return Pruned(pruned.seen, 0, str(error))
    rest = [n for n in durable.names_in(root.path) if n.startswith(f"trash_{pruned.seen.id}_")]
    if any(names.is_trash(name) for name in rest):
        return Pruned(pruned.seen, 0, f"it was only partly deleted. The next start deletes {rest}")
    return pruned


# -- renaming a snapshot back ---------------------------------------------------------------------


@frozen
class RenamedBack:
    """The result of `rename_back`.

    Attributes:
        snapshot: The snapshot's id, which is now its folder's name.
        aside: The (old name, new name) of the folder that was quarantined, or None.
    """

    snapshot: str
    aside: tuple[str, str] | None

    def __str__(self) -> str:
        if self.aside is None:
            return f"{self.snapshot}: intact, and renamed to its original name"
        before, now = self.aside
        return f"{self.snapshot}: intact, under its original name; {before} was moved to {now}"


def rename_back(root: Path | str, folder: Path | str, key: bytes | None = None) -> RenamedBack:
    """Verify the snapshot in `folder`, a name or path in `root`, and rename it to its id.

    If an intact snapshot already has that name, the copy is quarantined instead. If a damaged one
    has it, the damaged one is quarantined. That renames it to `quarantine_<name>`, which quiesce
    never deletes.

    Raises:
        BlockingIOError: A controller holds the root.
        SnapshotRejected: The folder is not an intact snapshot of this root.
        OSError: The folder is not in the root, or the disk failed.
    """
    path = Path(root).absolute()
    try:
        name = names.name_in(path, folder)
    except ValueError as error:
        why = f"not in the root: copy it there first: cp -a {folder} {path}"
        raise OSError(errno.EINVAL, why, str(folder)) from error
    if not durable.exists(path / name):
        raise FileNotFoundError(errno.ENOENT, "no such folder in the root", str(path / name))
    identity = read_identity(path)
    with Root(path).maintenance_lock():
        return _rename_back(path, name, identity, key)


def _rename_back(root: Path, name: str, identity: str, key: bytes | None) -> RenamedBack:
    """Verify the snapshot in the folder `name`, and rename that folder to the snapshot's id.

    If an intact snapshot already has that id, the folder `name` gets the prefix `quarantine_`
    instead. If a damaged one has the id, that one gets the prefix. The caller holds the root's
    lock. `identity` is the root's uuid.
    """
    manifest = manifest_in(root / name, key)
    if manifest.fence.root != identity:
        why = f"it was written in root {manifest.fence.root}, this is root {identity}"
        raise SnapshotRejected(name, names.MANIFEST, why)
    check_restorable(root / name, manifest)
    own = manifest.id
    if name == own:
        return RenamedBack(own, None)
    aside: tuple[str, str] | None = None
    if durable.exists(root / own):
        before = name if _is_intact(root / own, key) else own
        aside = before, f"quarantine_{before}"
        durable.rename_noreplace(root / before, root / aside[1])
    if aside is None or aside[0] == own:
        durable.rename_noreplace(root / name, root / own)
    durable.fsync_root(root)
    return RenamedBack(own, aside)


def _is_intact(snapshot: Path, key: bytes | None) -> bool:
    try:
        verify_snapshot(snapshot, key)
    except SnapshotRejected:
        return False
    return True


# -- signing --------------------------------------------------------------------------------------


@frozen
class Signed:
    """The result of signing one snapshot.

    Attributes:
        changed: Whether its manifest was replaced.
        problem: Why it was not signed, or None.
    """

    id: str
    changed: bool = False
    problem: str | None = None


def sign(
    root: Root, key: bytes, *, old_key: bytes | None = None, only: str | None = None
) -> Iterator[Signed]:
    """Verify and sign each snapshot under the root's lock. Raises OSError.

    The newest is signed first, so that after an interruption a restore with the key does not fall
    back to an older one. `only` selects a single snapshot, which the caller vouches for.
    """
    identity = read_identity(root.path)
    with root.maintenance_lock():
        found = [only] if only else sorted(root.snapshots(), key=names.order_of, reverse=True)
        signed = {snapshot for snapshot in found if _has_signature(root, snapshot)}
        for index, snapshot in enumerate(found):
            try:
                if snapshot in signed:
                    manifest = _authenticated(root, snapshot, key, old_key)
                else:
                    manifest = read_manifest(root.path / snapshot)
                    if not only and (old_key or signed.intersection(found[index:])):
                        raise _unsigned_error(root, snapshot)
                check_root(manifest, identity)
                root.check(manifest)
            except SnapshotRejected as error:
                yield Signed(snapshot, problem=f"{error.what}: {error.why}")
                continue
            # Sign what was verified, even if the file has changed since.
            data = encode(manifest, key)
            if changed := data != manifest_bytes(root.path / snapshot):
                root.replace_manifest(snapshot, data)
            yield Signed(snapshot, changed)


def _has_signature(root: Root, snapshot: str) -> bool:
    with contextlib.suppress(OSError):  # reading the manifest reports it
        return is_signed(manifest_bytes(root.path / snapshot))
    return False


def _authenticated(root: Root, snapshot: str, key: bytes, old_key: bytes | None) -> Manifest:
    """Read a manifest that is signed with either key, or raise `SnapshotRejected`."""
    if old_key is not None:
        with contextlib.suppress(SnapshotRejected):
            return read_manifest(root.path / snapshot, old_key)
    return read_manifest(root.path / snapshot, key)


def _unsigned_error(root: Root, snapshot: str) -> SnapshotRejected:
    """Return the error for an unsigned snapshot in a root that already had a key."""
    why = (
        f"unsigned in a root that already had a key, so it may be forged. If you know that it is "
        f"yours: {sign_command(root.name)} {snapshot}"
    )
    return SnapshotRejected(snapshot, names.MANIFEST, why)
