"""A store that follows the rules of `FolderStore` in memory, with fault injection.

It uses no threads, so it works on a virtual-time loop. `MemoryDisk` holds what survives a restart,
and `MemoryStore(old.disk)` is the next incarnation on the same root.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from errno import EAGAIN
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from attrs import define, field

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import Fence, Publication, SavedSnapshot
from quiesce.storage.base.root import BaseRoot
from quiesce.storage.base.store import BaseStore
from quiesce.storage.format import names
from quiesce.storage.format.lineage import Record
from quiesce.storage.format.manifest import BadManifest, Manifest, decode
from quiesce.storage.memory.faults import OPERATIONS, Faults
from quiesce.storage.memory.parts import Files, MemoryDraft, MemorySavedPart, entry_of

T = TypeVar("T")


@define
class MemoryDisk:
    """The simulated disk, which survives a restart.

    `snapshots`, `drafts` and `quarantine` each have the form {folder: {path: content}}.
    """

    root: str = "memory"
    incarnation: int = 0
    holder: MemoryStore | None = None
    records: list[Record] = field(factory=list)
    drafts: dict[str, Files] = field(factory=dict)
    snapshots: dict[str, Files] = field(factory=dict)
    quarantine: dict[str, Files] = field(factory=dict)

    def flip(self, snapshot: str, path: str) -> None:
        """Damage a file of a published snapshot by flipping one bit in its middle."""
        content = bytearray(self.snapshots[snapshot][path])
        content[len(content) // 2] ^= 1
        self.snapshots[snapshot][path] = bytes(content)


class MemoryRoot(BaseRoot):
    """One store's view of a `MemoryDisk`."""

    def __init__(self, disk: MemoryDisk, store: MemoryStore) -> None:
        super().__init__(Path(disk.root))
        self._disk, self._store = disk, store

    @property
    def taken(self) -> bool:
        """Whether the store was ever opened, even if it has lost the root without noticing."""
        return self.incarnation > 0

    def _take_lock(self) -> None:
        """Become the disk's only writer, or raise BlockingIOError if it has one."""
        if self._disk.holder is not None:
            raise BlockingIOError(EAGAIN, "in use by another MemoryStore", self._disk.root)
        self._disk.holder = self._store

    def release(self) -> None:
        """Release the writer's lock, if this store holds it."""
        if self._disk.holder is self._store:
            self._disk.holder = None

    def _prepare(self) -> None:
        """Use the disk's name as the root's uuid."""
        self.uuid = self._disk.root

    def _begin_incarnation(self) -> None:
        """Delete unpublished snapshots, and take the next incarnation."""
        self._disk.drafts.clear()
        self.raise_incarnation()

    def raise_incarnation(self) -> None:
        """Take the next incarnation, the number that counts trainer starts."""
        self._disk.incarnation += 1
        self.incarnation = self._disk.incarnation

    def newest_incarnation(self) -> int:
        """Return the highest incarnation that any store has begun on this disk."""
        return self._disk.incarnation

    def snapshots(self) -> list[str]:
        """Return the ids of all published snapshots."""
        return list(self._disk.snapshots)

    def records(self) -> list[Record]:
        """Return the lineage records, which say what each trainer start continued from."""
        return self._disk.records

    def record(self, sequence: int, restored: str | None, *, on_purpose: bool = False) -> None:
        """Record that, from `sequence` on, this incarnation continues from `restored`."""
        self._disk.records.append(Record((self.incarnation, sequence), restored, on_purpose))

    def manifest(self, snapshot: str) -> Manifest:
        """Parse a snapshot's manifest, or raise `SnapshotRejected`."""
        try:
            return decode(self._disk.snapshots[snapshot][names.MANIFEST])
        except BadManifest as error:
            raise SnapshotRejected(snapshot, names.MANIFEST, str(error), error.way_out) from error

    def _wrote(self, snapshot: str) -> bool:
        """Return whether the snapshot has a manifest, which here means that it is this root's."""
        return names.MANIFEST in self._disk.snapshots[snapshot]

    def check(self, manifest: Manifest) -> None:
        """Verify the size and digest of the snapshot's files, or raise `SnapshotRejected`."""
        content = self._disk.snapshots[manifest.id]
        for entry in manifest.files:
            if entry_of(entry.path, content.get(entry.path, b"")) != entry:
                raise SnapshotRejected(manifest.id, entry.path, "its SHA-256 is not the manifest's")

    def saved(self, manifest: Manifest) -> SavedSnapshot:
        """Return a reader for the verified snapshot that has this manifest."""
        content = self._disk.snapshots[manifest.id]
        return manifest.verified(partial(MemorySavedPart, manifest, content))

    def put_aside(self, rejected: Sequence[SnapshotRejected]) -> None:
        """Move the rejected snapshots to the disk's quarantine."""
        for error in rejected:
            self._disk.quarantine[error.snapshot] = self._disk.snapshots.pop(error.snapshot)

    def claim(self, name: str, *, durably: bool = False) -> bool:  # noqa: ARG002
        """Delete a snapshot or a draft, or return False if it is already gone."""
        place = self._disk.snapshots if names.is_snapshot(name) else self._disk.drafts
        return place.pop(name, None) is not None


class MemoryStore(BaseStore[MemoryDraft]):
    """Keeps snapshots in memory, for tests.

    Args:
        disk: The `disk` of an earlier store, to simulate a restart. The default is an empty one.
        keep_latest: As for `FolderStore`.

    Attributes:
        faults: Injects failures into the store's operations.
    """

    _drafts = MemoryDraft

    def __init__(self, disk: MemoryDisk | None = None, *, keep_latest: int = 2) -> None:
        self.disk = disk or MemoryDisk()
        self.faults = Faults()
        super().__init__(MemoryRoot(self.disk, self), keep_latest)

    async def _run(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call `function` inline, after injecting any fault for the operation of that name."""
        if (operation := function.__name__.strip("_")) in OPERATIONS:
            self.faults.check(operation)
        return function(*arguments)

    async def close(self) -> None:
        """Cancel any publish in flight, and release the root."""
        for task in self._publishing:
            task.cancel()
        self.crash()

    def crash(self) -> None:
        """Simulate the death of the process: free the lock, and leave unpublished folders."""
        self._root.release()

    def _new_draft(self, fence: Fence) -> MemoryDraft:
        """Create an unpublished snapshot for the save with this fence."""
        return MemoryDraft(fence, self.disk.drafts, self.faults)

    async def _rename(self, draft: MemoryDraft) -> Publication:
        """Publish the draft, with the delay or failure that `faults` has scripted."""
        fault = self.faults.take_publish()
        if fault.renamed_early:
            self._appear(draft)
        await fault.wait()
        if fault.published and draft.fence.incarnation == self.disk.incarnation:
            self._appear(draft)
        self.disk.drafts.pop(draft.name, None)
        published = draft.id in self.disk.snapshots
        if not fault.durable:
            self._root.doubtful.add(draft.id)
        return Publication(published, published and fault.durable)

    def _appear(self, draft: MemoryDraft) -> None:
        """Move the draft to the published snapshots, unless it was deleted."""
        if self.disk.drafts.pop(draft.name, None) is not None:
            self.disk.snapshots[draft.id] = draft.content
