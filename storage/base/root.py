"""What holds of every snapshot root: one writer, one history (F6)."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Protocol

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import Fence, SavedSnapshot
from quiesce.storage.format import names
from quiesce.storage.format.lineage import Left, Record, check_take_over, eligible, left_behind
from quiesce.storage.format.manifest import Manifest

log = logger("quiesce.storage")


class Place(Protocol):
    """What depends on where the snapshots are."""

    @property
    def taken(self) -> bool: ...
    def _take_lock(self) -> None:
        """Raises BlockingIOError naming the holder."""

    def release(self) -> None:
        """Safe to repeat."""

    def _prepare(self) -> None:
        """What has to be there before the incarnation is raised; `uuid`."""

    def _begin_incarnation(self) -> None:
        """Raise the incarnation, and sweep what nobody published."""

    def raise_incarnation(self) -> None: ...
    def newest_incarnation(self) -> int: ...
    def snapshots(self) -> list[str]: ...
    def records(self) -> list[Record]: ...
    def record(self, sequence: int, restored: str | None, *, on_purpose: bool = False) -> None:
        """Say durably what the history of this incarnation is, from `sequence` on."""

    def manifest(self, snapshot: str) -> Manifest:
        """Raises `SnapshotRejected`."""

    def _wrote(self, snapshot: str) -> bool:
        """Was it written in this root? Whether it is signed does not matter."""

    def check(self, manifest: Manifest) -> None:
        """Are all files of this snapshot here and right? Raises `SnapshotRejected`, OSError."""

    def saved(self, manifest: Manifest) -> SavedSnapshot: ...
    def put_aside(self, rejected: Sequence[SnapshotRejected]) -> None:
        """Keep these out of the way of later restores, and say so."""

    def claim(self, name: str, *, durably: bool = False) -> bool:
        """Delete a folder, so that nobody can publish it. False: somebody else has it already (S2).

        durably: no crash leaves half a folder under its old name.
        """


class BaseRoot(Place):
    """One root, taken by at most one writer at a time.

    path: for messages, too. key: of its manifests. uuid: who this root is. doubtful: published by
    this process, and perhaps not durable: no later fsync can say that they are (F1.4).
    """

    def __init__(self, path: Path, key: bytes | None = None) -> None:
        self.path, self.key = path, key
        self.uuid, self.incarnation = "", 0
        self.doubtful: set[str] = set()

    # -- who writes ----------------------------------------------------------------------------

    def take(self) -> list[str]:
        """Take the root, raise the incarnation, sweep; returns `eligible()`, or what is
        `unrecorded()`. Raises BlockingIOError naming the holder, OSError naming step and path."""
        return self._own(self._begin_incarnation)

    def take_over(self, fence: Fence) -> list[str]:
        """Take the root and go on in the incarnation of `fence`, after its sequence.

        Raises as `take`; ValueError when another controller began, or something was recorded or
        published since.
        """
        return self._own(lambda: self._go_on_in(fence))

    def _own(self, then: Callable[[], None]) -> list[str]:
        self._take_lock()
        with self.or_released():
            self._prepare()
            then()
            return self.eligible() or self.unrecorded()

    @contextlib.contextmanager
    def or_released(self) -> Iterator[None]:
        """After a start that failed the next try must not find the root taken by us."""
        try:
            yield
        except BaseException:
            self.release()
            raise

    def _go_on_in(self, fence: Fence) -> None:
        done = [record.at for record in self.records()]
        done += [names.order_of(snapshot) for snapshot in self.snapshots()]
        check_take_over(fence, self.uuid, self.newest_incarnation(), done)
        self.incarnation = fence.incarnation

    def check_newest(self) -> None:
        """Raises BlockingIOError when another controller has begun since: the lock may not reach
        its host (F6)."""
        newest = self.newest_incarnation()
        if newest > self.incarnation:
            raise BlockingIOError(
                errno.EAGAIN, f"controller {newest} has taken this root over", str(self.path)
            )

    # -- which snapshots count -----------------------------------------------------------------

    def eligible(self) -> list[str]:
        """Ids on the chain of what was restored, newest first (F6). Raises OSError for records that
        contradict each other."""
        try:
            return eligible(self.snapshots(), self.records())
        except ValueError as error:
            why = f"{error}: put this folder back from a copy"
            raise OSError(errno.EINVAL, why, str(self.path / "lineage")) from error

    def left(self) -> list[Left]:
        """Those that are not, newest first."""
        return left_behind(self.snapshots(), self.records())

    def unrecorded(self) -> list[str]:
        """Ids, newest first, of a root without any record of what was gone on from: `lineage` was
        lost, or they were copied here. Nobody knows then which of them are in force."""
        return [] if self.records() else sorted(self.snapshots(), key=names.order_of, reverse=True)

    def check_lineage(self, eligible: Sequence[str]) -> None:
        """eligible: newest first.

        Raises SnapshotRejected for a newer one of this root of which no record says what its
        controller went on from. Each says so before its first snapshot (F6.3): the record was lost,
        and without it the current line ends before that snapshot, or is empty.
        """
        left = self.left()
        if left:
            log.warning("%s: %d snapshots are not on the current line", self.path, len(left))
        newest = names.order_of(eligible[0]) if eligible else (0, 0)
        for snapshot in (entry.snapshot for entry in left if entry.by is None):
            if names.order_of(snapshot) > newest and self._wrote(snapshot):
                way_out = f"put it back from a copy, or say restore(snapshot={snapshot!r})"
                raise SnapshotRejected(snapshot, "lineage", "its record is missing", way_out)
