"""The logic of a store, which issues ids and decides what to save, restore and delete.

    begin --> seal --> publish
      either  --> discard

Each backend supplies a `BaseRoot` and a draft class that do the actual I/O.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import errno
import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from attrs import asdict, evolve

from quiesce.fsm.ports.outcome import Anchor, SnapshotRejected
from quiesce.fsm.ports.store import (
    NEWEST,
    Draft,
    Fence,
    FileEntry,
    PartWriter,
    Publication,
    SavedSnapshot,
    SnapshotSelector,
    Store,
)
from quiesce.storage.base.root import BaseRoot
from quiesce.storage.format import names
from quiesce.storage.format.lineage import (
    StateBeforeRestore,
    candidates,
    newest_intact,
    prunable,
    prunable_abandoned,
)
from quiesce.storage.format.manifest import (
    Manifest,
    check_compatible,
    encode_checked,
    file_counts,
    fingerprint,
    parse_body,
    schema_version_for,
)
from quiesce.util.logs import logger
from quiesce.util.shielding import shield

log = logger("quiesce.storage")

LIST_TIMEOUT_S = 1.0


class BaseDraft(ABC):
    """An unpublished snapshot.

    Attributes:
        failed: Why it must not be sealed, or None.
        digest: The SHA-256 of its manifest, once it is sealed.
        publishing: The task that publishes it and determines the outcome.
    """

    def __init__(self, fence: Fence) -> None:
        self.fence, self.name = fence, names.draft_name(fence)
        self.failed: str | None = None
        self.digest: str | None = None
        self.publishing: asyncio.Task[Publication] | None = None
        self._files: dict[str, FileEntry] = {}
        self._writing: list[str] = []  # parts that are open
        self._closed = False

    @abstractmethod
    def part(self, folder: str) -> PartWriter:
        """Return a writer for a participant's folder in this snapshot."""

    @abstractmethod
    def precopy(self, folder: str) -> PartWriter:
        """Return a writer for records that are written ahead, before rollouts pause."""

    @abstractmethod
    def file_sizes(self) -> dict[str, int]:
        """Return the size in bytes of each file that actually exists, by path."""

    @abstractmethod
    def write_manifest(self, data: bytes) -> None:
        """Write the manifest last, then fsync the whole draft."""

    @property
    def id(self) -> str:
        """The id that the snapshot will have once it is published."""
        return names.snapshot_name(self.fence)

    @property
    def files(self) -> tuple[FileEntry, ...]:
        """The files registered so far, sorted by path."""
        return tuple(self._files[path] for path in sorted(self._files))

    @property
    def size_bytes(self) -> int:
        """The total size of the files registered so far."""
        return sum(entry.size_bytes for entry in self._files.values())

    def note(self, files: tuple[FileEntry, ...]) -> None:
        """Register files with the digests that their writers computed.

        Repeating an entry is harmless. A different entry for the same path raises ValueError,
        because two writers would share a file.
        """
        for entry in files:
            if self._files.setdefault(entry.path, entry) != entry:
                raise ValueError(f"{self.id}: two different files are registered as {entry.path!r}")

    def begin_part(self, folder: str) -> None:
        """Mark a participant's folder as being written. Raises OSError after `close`.

        The manifest would not list files that are written later.
        """
        if self._closed:
            raise FileExistsError(errno.EEXIST, names.SEALED, f"{self.id}/{folder}")
        self._writing.append(folder)

    def end_part(self, folder: str) -> None:
        """Mark a participant's folder as no longer being written."""
        self._writing.remove(folder)

    def close(self) -> None:
        """Refuse new writers before the manifest is written. Raises OSError if one is active."""
        self._closed = True
        if self._writing:
            who = ", ".join(sorted(self._writing))
            why = "still being written: leave `async with attempt.part()` before the hook returns"
            raise OSError(errno.EBUSY, why, f"{self.id}/{who}")

    def fail(self, why: str) -> None:
        """Record an error, so that this snapshot can never be published.

        The error is final, because a repeated fsync can succeed although data was lost (F1).
        """
        self.failed = self.failed or why

    def raise_if_failed(self) -> None:
        """Raise OSError if the draft was marked as failed."""
        if self.failed is not None:
            raise OSError(
                errno.EIO, f"this snapshot cannot be sealed for publishing: {self.failed}", self.id
            )

    def check_files_match(self) -> None:
        """Raise OSError unless the existing files match the registered ones in path and size."""
        found, registered = (
            self.file_sizes(),
            {entry.path: entry.size_bytes for entry in self.files},
        )
        for path in found.keys() & registered.keys():
            found[path] = names.covered_bytes(self._files[path], found[path])
        for path in sorted(found.keys() | registered.keys()):
            if found.get(path) != registered.get(path):
                on_disk = f"{found[path]} bytes" if path in found else "missing"
                registered_size = (
                    f"{registered[path]} bytes"
                    if path in registered
                    else "not registered by its writer"
                )
                why = f"on disk: {on_disk}; registered: {registered_size} (use adopt or note)"
                raise OSError(errno.EIO, f"{why}, so the snapshot cannot be sealed", path)

    def manifest(self, body: Mapping[str, Any], parent: str | None) -> Manifest:
        """Build the snapshot's manifest from its files, its parent snapshot's id, and `body`.

        Raises `BadInput` unless `body` has exactly `topology`, `config`, `anchor`, `formats` and
        `facts`.
        """
        parsed = parse_body(body)
        return Manifest(
            schema_version=schema_version_for(self.files),
            id=self.id,
            fence=self.fence,
            parent=parent,
            created_at=datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
            fingerprint=fingerprint(parsed.topology),
            files=self.files,
            counts=file_counts(self.files),
            **asdict(parsed, recurse=False),
        )


class BaseStore[D: BaseDraft](Store):
    """The base class of all stores. Every operation that touches the root goes through `_run`."""

    _drafts: type[D]

    def __init__(self, root: BaseRoot, keep_latest: int) -> None:
        _check_keep_latest(keep_latest)
        self._root: BaseRoot = root
        self._keep_latest, self._sequence = keep_latest, 0
        self._parent: str | None = None
        self._last_publish: str | None = None  # id of the newest draft whose rename was begun
        self._lineage_recorded = (
            False  # whether this incarnation has recorded what it continues from
        )
        self._orphans: list[list[D]] = []  # the drafts of cancelled calls to `begin`
        self._before: StateBeforeRestore | None = None  # the state before the restore in progress
        self._durable: str | None = None  # newest snapshot known to be intact and durable
        self._at_open: list[str] = []
        self._publishing: set[asyncio.Task[Publication]] = set()

    @abstractmethod
    async def _run[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Run `function` exclusively, and to completion even if the caller is cancelled."""

    @abstractmethod
    def _new_draft(self, fence: Fence) -> D:
        """Create the unpublished folder. Raises OSError."""

    @abstractmethod
    async def _rename(self, draft: D) -> Publication:
        """Publish the draft, and poll until the outcome is known."""

    @property
    def incarnation(self) -> int:
        """The number that increases each time a trainer starts or restores on this root."""
        return self._root.incarnation

    @property
    def unrestored(self) -> Path | None:
        """The path of the snapshot that must be restored before any save, or None (R2)."""
        return (
            self._root.path / self._at_open[0]
            if self._at_open and not self._lineage_recorded
            else None
        )

    # -- open ----------------------------------------------------------------------------------

    async def open(self) -> None:
        """Lock the root, record a new trainer start, and delete unpublished snapshots.

        Raises:
            BlockingIOError: Another writer holds the root.
            OSError: The root cannot be used.
        """
        await self._run(self._open)

    def _open(self) -> None:
        """Lock the root and record a new trainer start. This is the blocking part of `open`."""
        self._begin_after(0, self._root.take())

    async def take_over(self, fence: Fence, snapshot: str | None) -> SavedSnapshot | None:
        """Open the store to finish a restore that another process began. Use it instead of `open`.

        Args:
            fence: The token that `begin_restore` returned there. No new trainer start is recorded.
            snapshot: The id of the snapshot being restored, or None for a start from nothing.

        Returns:
            The snapshot, which the other process has verified, or None if `snapshot` is None.

        Raises:
            BlockingIOError: Another writer holds the root.
            ValueError: The restore belongs to another root or is already over, or another
                trainer has started since.
        """
        return await self._run(self._take_over, fence, snapshot)

    def _take_over(self, fence: Fence, snapshot: str | None) -> SavedSnapshot | None:
        """Lock the root to finish another process's restore, and return its snapshot."""
        self._begin_after(fence.sequence, self._root.take_over(fence))
        if snapshot is None:
            return None
        with self._root.release_on_error():
            return self._root.saved(
                self._root.manifest(names.resolve_id(snapshot, self._root.path))
            )

    def _begin_after(self, sequence: int, at_open: list[str]) -> None:
        """Reset the store after locking the root, so that operations are numbered after `sequence`.

        `at_open` has the ids of the restorable snapshots that were found, newest first.
        """
        # The root was fsynced after these snapshots appeared, so they are durable.
        self._at_open = at_open
        self._sequence, self._parent = sequence, None
        self._lineage_recorded, self._durable = False, None

    async def fence(self) -> Fence:
        """Return the fencing token for a new operation, greater than all earlier ones.

        The token determines a snapshot's id, so ids that existing folders use are skipped.
        If the disk fails or takes more than a second, no ids are skipped. A disk problem is left
        for `begin` to report.
        """
        self._check_open()
        with contextlib.suppress(OSError):  # includes TimeoutError
            async with asyncio.timeout(LIST_TIMEOUT_S):
                taken = await self._run(self._highest_foreign_sequence)
                self._sequence = max(self._sequence, taken)
        self._sequence += 1
        return Fence(self._root.uuid, self.incarnation, self._sequence)

    def _highest_foreign_sequence(self) -> int:
        """Return the highest save number that must be skipped to avoid an id clash, or 0.

        A clash means that something else, such as a manual copy, created a folder with an id that
        this store has yet to use. A warning is logged.
        """
        found = names.foreign_ids(self._root.snapshots(), self.incarnation, self._sequence)
        if not found:
            return 0
        # This is logged only once, because later ids skip these.
        log.warning(
            "%s: %s %s %s",
            self._root.path,
            names.foreign_ids_message(found),
            self._root.path,
            found[-1],
        )
        return names.order_of(found[-1])[1]

    # -- save ----------------------------------------------------------------------------------

    async def begin(self, fence: Fence) -> Draft:
        """Create an unpublished snapshot.

        Args:
            fence: A token from `fence()`, which determines the snapshot's id.

        Returns:
            The draft that participants write their parts into.

        Raises:
            ValueError: The fence is from another root or trainer start, or the root has snapshots
                and `restored` was not called. To start from nothing, call `restored(None)` (R2).
            OSError: The folder cannot be created.
        """
        self._check_open()
        if (fence.root, fence.incarnation) != (self._root.uuid, self.incarnation):
            raise ValueError(
                f"{fence} is from another root or another trainer start. This root's current "
                f"incarnation (trainer start) is {self.incarnation}. Get a new fence from fence()"
            )
        created: list[D] = []

        def _begin() -> None:  # Stores identify an operation by this name.
            while self._orphans and self._orphans[0] is not created:
                for draft in self._orphans.pop(0):
                    with contextlib.suppress(OSError):  # The next start deletes it.
                        self._discard(draft)
            created.append(self._begin(fence))

        try:
            await self._run(_begin)
        except asyncio.CancelledError:
            self._orphans.append(created)  # The thread may still create the draft.
            raise
        return created[0]

    def _begin(self, fence: Fence) -> D:
        """Create an unpublished snapshot for the save that `fence` identifies.

        Raises ValueError if the root had snapshots, but `restored` has not been called.
        """
        if not self._lineage_recorded:
            if self._at_open:
                raise ValueError(
                    f"{self._root.path} already holds {self._at_open[0]}, which has not been "
                    "restored: call Engine.restore() before the first save (or, on the store, "
                    "restored(None) to start from nothing)"
                )
            self._restored(None, sequence=0)
        return self._new_draft(fence)

    async def seal(self, draft: Draft, body: Mapping[str, Any]) -> None:
        """Write the manifest and make the draft durable. If this fails, discard the draft.

        Args:
            draft: A draft from `begin`, with all of its parts closed.
            body: The manifest's `topology`, `config`, `anchor`, `formats` and `facts`.

        Raises:
            OSError: A write failed, or the files on disk differ from the registered ones.
            BadInput: `body` does not have exactly those keys.
        """
        own = self._checked_draft(draft)
        own.raise_if_failed()
        try:
            own.close()
            await self._run(self._seal, own, body)
        except BaseException as error:
            own.fail(f"sealing ended with {error!r}")
            raise

    def _seal(self, draft: D, body: Mapping[str, Any]) -> None:
        """Check the draft's files, write its manifest, and record the manifest's digest."""
        draft.check_files_match()
        data = encode_checked(draft.manifest(body, self._parent), self._root.key)
        draft.write_manifest(data)
        draft.digest = hashlib.sha256(data).hexdigest()

    async def publish(self, draft: Draft) -> Publication:
        """Give a sealed draft its final name, and wait until the outcome is known.

        Publishing continues if the caller is cancelled. Another call for the same draft returns the
        same result.

        Returns:
            Whether the snapshot is published, and whether it is durable.

        Raises:
            ValueError: The draft is not sealed.
            OSError: Writing or sealing the draft had failed.
        """
        own = self._checked_draft(draft)
        own.raise_if_failed()
        if own.digest is None:
            raise ValueError(
                f"cannot publish {own.id}, because it is not sealed. Call seal() first"
            )
        if own.publishing is None:
            own.publishing = asyncio.ensure_future(self._publish(own))
            self._publishing.add(own.publishing)
            own.publishing.add_done_callback(self._publishing.discard)
        return await shield(own.publishing)

    async def _publish(self, draft: D) -> Publication:
        """Publish the draft and, if that succeeds, make it the next snapshot's parent."""
        self._last_publish = draft.id
        publication = await self._rename(draft)
        if draft.fence.incarnation != self.incarnation:
            # A restore has begun since, so this snapshot is not the next one's parent.
            return publication
        if publication.published:
            self._parent = draft.id
        if publication.durable:
            self._durable = draft.id
        return publication

    async def discard(self, draft: Draft) -> None:
        """Delete an unpublished snapshot. Safe to repeat."""
        await self._run(self._discard, self._checked_draft(draft))

    def _discard(self, draft: D) -> None:
        """Delete the draft's folder, so that it can no longer be published."""
        self._root.delete_folder(draft.name)

    # -- restore -------------------------------------------------------------------------------

    async def newest(
        self,
        topology: Mapping[str, Any],
        formats: Mapping[str, int],
        *,
        if_bad: str,
        wanted: SnapshotSelector = NEWEST,
    ) -> SavedSnapshot | None:
        """Find the newest wanted snapshot, and verify all of its files.

        Args:
            topology: The job's topology, which must match the snapshot's.
            formats: The format version that each participant reads.
            if_bad: "raise" to fail if the newest is rejected, or "older" to try earlier ones.
            wanted: Selects a snapshot by id or by trainer checkpoint. By default, any snapshot
                that no earlier restore has abandoned.

        Returns:
            The verified snapshot, or None if there is none to continue from.

        Raises:
            SnapshotRejected: The wanted snapshot does not exist, or no candidate passes
                verification.
        """
        self._check_open()
        self._before = None  # a new restore: its rollback must not withdraw the previous one
        if wanted.snapshot is not None:
            wanted = evolve(wanted, snapshot=self._resolve_id(wanted.snapshot))
        return await self._run(self._newest, topology, formats, if_bad, wanted)

    def _resolve_id(self, snapshot: str) -> str:
        """Return the full id for an id or a path, or raise `SnapshotRejected`."""
        try:
            return names.resolve_id(snapshot, self._root.path)
        except ValueError as error:
            raise SnapshotRejected(snapshot, "the choice", str(error), way_out="") from error

    def _newest(
        self,
        topology: Mapping[str, Any],
        formats: Mapping[str, int],
        if_bad: str,
        wanted: SnapshotSelector,
    ) -> SavedSnapshot | None:
        """Return the newest usable snapshot that matches `wanted`. See `newest` for the arguments.

        Newer matches that fail verification are excluded from later restores.
        """

        def verified(snapshot: str) -> SavedSnapshot:
            """Return a reader for the snapshot, or raise `SnapshotRejected` if it is unusable."""
            # Cheap checks first: another job's snapshot is refused without reading its bytes.
            manifest = self._root.manifest(snapshot)
            check_compatible(manifest, self._root.uuid, topology, formats)
            self._root.check(manifest)
            return self._root.saved(manifest)

        eligible = self._root.eligible()
        if not wanted.chosen:
            self._root.check_lineage(eligible)
        found = candidates(wanted, eligible, self._root.snapshots(), self._anchor)
        saved, rejected = newest_intact(found, verified, if_bad)
        self._root.quarantine(rejected)
        return saved

    async def begin_restore(self, chosen: SavedSnapshot | None) -> Fence:
        """Record that a restore begins.

        Unless it is the first operation since `open`, this increments `incarnation`, as a restart
        of the trainer would.

        Args:
            chosen: The snapshot that the user explicitly goes back to, or None for a plain restore.
                The choice is recorded durably before this returns.

        Returns:
            The fencing token that identifies the restore.
        """
        self._check_open()
        self._before = None
        await self._run(self._begin_restore, chosen.id if chosen else None)
        return await self.fence()

    def _begin_restore(self, chosen: str | None) -> None:
        """Record that a restore begins. This is the blocking part of `begin_restore`.

        The restore counts as a new trainer start, unless it is the store's first operation.
        `chosen` is the id of the snapshot that the user explicitly asked for, if any.
        """
        newest, parent = next(iter(self._root.eligible()), None), self._parent
        if newest is not None and newest == self._last_publish:
            parent = newest  # Its rename happened, even if `publish` has not returned yet (S2).
        self._before = StateBeforeRestore(
            self._lineage_recorded, parent, newest, chosen is not None
        )
        if self._sequence:
            known_durable = self._durable
            self._root.check_newest()
            self._root.increment_incarnation()
            self._begin_after(0, self._root.eligible())
            self._durable = known_durable
        if chosen is not None:
            self._sequence += 1
            self._root.record(self._sequence, chosen, on_purpose=True)
            log.info("%s: restoring the requested snapshot %s", self._root.path, chosen)
            self._at_open = [chosen]  # Saves are refused until this snapshot is restored.

    async def withdraw(self) -> None:
        """Undo what was recorded since `begin_restore`, after the restore was rolled back."""
        self._check_open()
        before, self._before = self._before, None
        if before is not None:
            await self._run(self._withdraw, before)

    def _withdraw(self, before: StateBeforeRestore) -> None:
        """Return to the state `before` a restore that was rolled back."""
        # `restored` may have taken effect although its caller was cancelled, so undo that too.
        recorded, self._lineage_recorded = self._lineage_recorded, before.lineage_recorded
        self._sequence += 1
        if before.lineage_recorded:
            self._restored(before.parent, self._sequence)
        elif before.chosen or recorded:  # Nothing was restored before, so saves stay refused.
            self._root.record(self._sequence, before.newest)
            self._at_open = self._root.eligible()

    async def restored(self, snapshot: SavedSnapshot | None) -> None:
        """Durably record which snapshot the job continues from, and allow saves.

        Args:
            snapshot: The snapshot that was restored, or None to start from nothing.
        """
        self._check_open()
        self._sequence += 1
        await self._run(self._restored, snapshot.id if snapshot else None, self._sequence)

    def _restored(self, snapshot: str | None, sequence: int) -> None:
        """Record that saves from number `sequence` on descend from `snapshot`, and allow saves."""
        self._root.record(sequence, snapshot)
        self._parent, self._lineage_recorded = snapshot, True

    # -- retention -----------------------------------------------------------------------------

    async def anchor_steps(self) -> list[int]:
        """Return the trainer steps that the root has snapshots of, in ascending order."""
        return await self._run(self._anchor_steps)

    def _anchor_steps(self) -> list[int]:
        """Return the sorted trainer steps of the readable snapshots that were not abandoned."""
        steps = set[int | None]()
        for snapshot in self._root.eligible():
            with contextlib.suppress(OSError, SnapshotRejected):  # no restore could use it
                steps.add(self._anchor_step(snapshot))
        return sorted(step for step in steps if step is not None)

    async def prune(
        self, kept_anchors: frozenset[int] | None = None, keep_latest: int | None = None
    ) -> None:
        """Delete the snapshots that retention no longer needs.

        When the user explicitly restores an older snapshot, the later ones are abandoned. The
        newest `keep_latest` of those are retained too. Snapshots abandoned in other ways,
        and folders with unknown names, are never deleted (F6).

        Args:
            kept_anchors: Trainer steps whose newest snapshot is retained.
            keep_latest: How many snapshots to retain, counting back from the newest durable one.
                None or 0 stands for the store's own setting.

        Raises:
            ValueError: `keep_latest` is negative.
        """
        self._check_open()
        keep = keep_latest or self._keep_latest
        _check_keep_latest(keep)
        await self._run(self._prune, kept_anchors or frozenset(), keep)

    def _prune(self, kept_anchors: frozenset[int], keep: int) -> None:
        """Delete old snapshots, except the latest `keep` and the newest of each kept step."""
        newest = self._durable or self._verified_at_open()
        eligible = self._root.eligible()
        old = prunable(eligible, newest, keep, kept_anchors, self._anchor_step)
        if newest in eligible:
            old += prunable_abandoned(self._root.left(), keep)
        for snapshot in old:
            self._root.check_newest()
            log.info("pruning %s", snapshot)
            self._delete(snapshot)

    def _delete(self, snapshot: str) -> None:
        self._root.delete_folder(snapshot, durably=True)

    def _verified_at_open(self) -> str | None:
        """Verify the newest snapshot that `open` found, and return its id if it is safely on disk.

        Old snapshots may be deleted only if a newer one is durable. This snapshot serves that
        purpose until the trainer has saved a durable one itself.
        """
        if self._at_open and self._at_open[0] not in self._root.not_durable:
            self._root.check(self._root.manifest(self._at_open[0]))
            self._durable = self._at_open[0]
        return self._durable

    def _anchor(self, snapshot: str) -> Anchor | None:
        """Read which trainer checkpoint a snapshot belongs to, if any."""
        return self._root.manifest(snapshot).anchor

    def _anchor_step(self, snapshot: str) -> int | None:
        """Read the training step of the checkpoint that a snapshot belongs to, if any."""
        anchor = self._anchor(snapshot)
        return anchor.step if anchor else None

    def _check_open(self) -> None:
        if not self._root.taken:
            raise ValueError(f"the store of {self._root.path} is not open: call open() first")

    def _checked_draft(self, draft: Draft) -> D:
        """Return the draft as this store's draft type, or raise TypeError."""
        if isinstance(draft, self._drafts):
            return draft
        raise TypeError(
            f"{draft!r} is not a draft of a {type(self).__name__}. Pass the result of this "
            "store's begin()"
        )


def _check_keep_latest(keep_latest: int) -> None:
    if keep_latest < 1:
        raise ValueError(f"keep_latest must be at least 1, not {keep_latest!r}")
