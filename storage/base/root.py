"""Rules for every kind of snapshot root, which has one writer and one history (F6)."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Protocol

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import Fence, SavedSnapshot
from quiesce.storage.format import names
from quiesce.storage.format.lineage import (
    AbandonedSnapshot,
    LineageRecord,
    abandoned_snapshots,
    check_take_over,
    eligible,
)
from quiesce.storage.format.manifest import Manifest
from quiesce.util.logs import logger

log = logger("quiesce.storage")


class RootBackend(Protocol):
    """The operations that each storage backend implements for `BaseRoot`."""

    @property
    def taken(self) -> bool:
        """Whether this process holds the writer's lock."""

    def _acquire_lock(self) -> None:
        """Take the writer's lock, or raise BlockingIOError naming its holder."""

    def release(self) -> None:
        """Release the lock. Safe to repeat."""

    def _prepare(self) -> None:
        """Create the root's missing metadata after locking it, and set `uuid`."""

    def _begin_incarnation(self) -> None:
        """Record a new trainer start, and delete unpublished folders."""

    def increment_incarnation(self) -> None:
        """Take and record the next incarnation, the number that counts trainer starts."""

    def newest_incarnation(self) -> int:
        """Return the number of the latest trainer start or restore on this root, by any process."""

    def snapshots(self) -> list[str]:
        """Return the ids of all published snapshots."""

    def records(self) -> list[LineageRecord]:
        """Return the lineage records, which say what each trainer start continued from."""

    def record(self, sequence: int, restored: str | None, *, on_purpose: bool = False) -> None:
        """Durably record that the saves from number `sequence` on descend from snapshot `restored`.

        None means a start from nothing. `on_purpose` means that the user chose that snapshot.
        """

    def manifest(self, snapshot: str) -> Manifest:
        """Read a snapshot's manifest, or raise `SnapshotRejected`."""

    def _is_from_this_root(self, snapshot: str) -> bool:
        """Return whether the snapshot claims to be from this root, ignoring its signature."""

    def check(self, manifest: Manifest) -> None:
        """Verify all of the snapshot's files. Raises `SnapshotRejected` or OSError."""

    def saved(self, manifest: Manifest) -> SavedSnapshot:
        """Return a reader for the verified snapshot that has this manifest."""

    def quarantine(self, rejected: Sequence[SnapshotRejected]) -> None:
        """Log the rejected snapshots, and exclude them from later restores."""

    def delete_folder(self, name: str, *, durably: bool = False) -> bool:
        """Delete a snapshot's folder. An unpublished one can then never be published (S2).

        Returns False if it was already moved or deleted. With `durably`, a crash cannot leave a
        partly deleted folder under its old name.
        """


class BaseRoot(RootBackend):
    """A snapshot root, held by at most one writer at a time.

    Attributes:
        path: The root's location, also used in messages.
        key: The key that signs its manifests.
        uuid: The root's identity.
        not_durable: Snapshots that this process published but could not make durable. A later fsync
            cannot prove that they are (F1.4).
    """

    def __init__(self, path: Path, key: bytes | None = None) -> None:
        self.path, self.key = path, key
        self.uuid, self.incarnation = "", 0
        self.not_durable: set[str] = set()

    # -- ownership -----------------------------------------------------------------------------

    def take(self) -> list[str]:
        """Lock the root, record a new trainer start, and delete unpublished folders.

        Returns the ids of the snapshots that a restore may choose, newest first, or all ids if the
        root has no records of earlier starts. Raises BlockingIOError naming the lock's holder, or
        OSError naming the failed step and path.
        """
        return self._lock_and_begin(self._begin_incarnation)

    def take_over(self, fence: Fence) -> list[str]:
        """Lock the root to continue another process's restore, whose fencing token is `fence`.

        Returns the ids of the restorable snapshots, newest first. Raises BlockingIOError if the
        root is locked, OSError if the disk fails, and ValueError if the restore is outdated. Any
        later trainer start, recorded restore or published snapshot makes it outdated.
        """
        return self._lock_and_begin(lambda: self._continue_incarnation(fence))

    def _lock_and_begin(self, then: Callable[[], None]) -> list[str]:
        """Lock and prepare the root, call `then`, and return the restorable ids, newest first."""
        self._acquire_lock()
        with self.release_on_error():
            self._prepare()
            then()
            return self.eligible() or self.unrecorded()

    @contextlib.contextmanager
    def release_on_error(self) -> Iterator[None]:
        """Release the root if the block raises, so that a retry does not find it locked."""
        try:
            yield
        except BaseException:
            self.release()
            raise

    def _continue_incarnation(self, fence: Fence) -> None:
        """Adopt the trainer start number of the restore that has the fencing token `fence`.

        Raises ValueError if that restore is outdated.
        """
        done = [record.at for record in self.records()]
        done += [names.order_of(snapshot) for snapshot in self.snapshots()]
        check_take_over(fence, self.uuid, self.newest_incarnation(), done)
        self.incarnation = fence.incarnation

    def check_newest(self) -> None:
        """Raise BlockingIOError if a newer trainer has opened this snapshot root.

        The lock alone is not enough, because it may not be visible on another host (F6).
        """
        newest = self.newest_incarnation()
        if newest > self.incarnation:
            raise BlockingIOError(
                errno.EAGAIN,
                f"a process that started later (incarnation {newest}) has taken this folder over",
                str(self.path),
            )

    # -- lineage -------------------------------------------------------------------------------

    def eligible(self) -> list[str]:
        """Return the ids of the latest trainer's snapshots and their ancestors, newest first (F6).

        A restore chooses among these, unless the user names a snapshot. Raises OSError if the
        records of earlier starts and restores contradict each other.
        """
        try:
            return eligible(self.snapshots(), self.records())
        except ValueError as error:
            why = f"the lineage records are corrupt: {error}. Restore this folder from a backup"
            raise OSError(errno.EINVAL, why, str(self.path / "lineage")) from error

    def left(self) -> list[AbandonedSnapshot]:
        """Return the snapshots that a plain restore ignores, newest first.

        They were abandoned when a trainer continued from an older one, or their origin is not
        recorded.
        """
        return abandoned_snapshots(self.snapshots(), self.records())

    def unrecorded(self) -> list[str]:
        """Return all snapshot ids, newest first, if no start or restore is recorded, or else [].

        This happens if the folder `lineage` was lost or the snapshots were copied here. It is then
        unknown which of them were abandoned.
        """
        return [] if self.records() else sorted(self.snapshots(), key=names.order_of, reverse=True)

    def check_lineage(self, eligible: Sequence[str]) -> None:
        """Raise `SnapshotRejected` if a restore would skip a snapshot whose origin is unknown.

        `eligible` has the restorable ids, newest first. Before its first save, every trainer
        records which snapshot it continues from. If a snapshot of this root is newer than all of
        `eligible` and lacks such a record, the record must have been lost (F6.3).
        """
        left = self.left()
        if left:
            log.warning(
                "%s: restore() ignores %d abandoned snapshots unless you name one. `quiesce list` "
                "says why",
                self.path,
                len(left),
            )
        newest = names.order_of(eligible[0]) if eligible else (0, 0)
        for snapshot in (entry.snapshot for entry in left if entry.by is None):
            if names.order_of(snapshot) > newest and self._is_from_this_root(snapshot):
                way_out = f"copy it back from a backup, or call restore(snapshot={snapshot!r})"
                raise SnapshotRejected(
                    snapshot, "lineage", "its record is missing, so its origin is unknown", way_out
                )
