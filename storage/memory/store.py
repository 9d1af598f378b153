"""A store that follows the rules of `FolderStore` in memory, with fault injection.

It uses no threads, so it works on a virtual-time loop. `MemoryDisk` holds what survives a restart,
and `MemoryStore(old.disk)` is the next incarnation on the same root.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
from collections.abc import Callable, Iterator, Mapping, Sequence
from errno import EAGAIN, ENOENT
from functools import partial
from pathlib import Path
from typing import Any, Literal, Self, get_args

from attrs import define, field

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import Fence, FileEntry, Publication, RestoredRecords, SavedSnapshot
from quiesce.storage.base.root import BaseRoot
from quiesce.storage.base.store import BaseDraft, BaseStore
from quiesce.storage.format import names
from quiesce.storage.format.lineage import LineageRecord
from quiesce.storage.format.manifest import BadManifest, Manifest, decode
from quiesce.storage.parts.part import SavedFolder
from quiesce.util.jsontext import appender, line

Operation = Literal[
    "open",
    "begin",
    "write",
    "seal",
    "discard",
    "newest",
    "restored",
    "prune",
    "take_over",
    "begin_restore",
    "withdraw",
]
OPERATIONS = get_args(Operation)

Files = dict[str, bytes]


# -- fault injection -------------------------------------------------------------------------------


@define
class PublishFault:
    """The scripted outcome of one publish. By default it is published and durable at once.

    Attributes:
        published: If False, the snapshot never appears.
        durable: If False, the fsync of the root fails.
        held: If True, `publish` does not return until `release` is called.
        renamed_early: If True, the snapshot appears while `publish` is still held, as if the
            rename's response were lost.
        reached: Set when the publish begins.
    """

    published: bool = True
    durable: bool = True
    held: bool = False
    renamed_early: bool = False
    reached: asyncio.Event = field(factory=asyncio.Event)
    _released: asyncio.Event = field(factory=asyncio.Event)

    def release(self, *, published: bool | None = None) -> None:
        """Let a held publish return, and override its outcome if `published` is given."""
        if published is not None:
            self.published = published
        self._released.set()

    async def wait(self) -> None:
        """Signal that the publish has begun and, if `held`, wait for `release`."""
        self.reached.set()
        if self.held:
            await self._released.wait()


@define
class _Failure:
    operation: str
    error: Exception
    on: int
    sticky: bool
    fired: bool = False


class Faults:
    """The faults to inject into a store. `calls` lists every operation that ran, in order."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self._failures: list[_Failure] = []
        self._publishes: list[PublishFault] = []

    def fail(
        self,
        operation: Operation | Literal["any"],
        error: Exception,
        *,
        on: int = 1,
        sticky: bool = False,
    ) -> None:
        """Raise `error` from the `on`-th such operation from now, and later ones if `sticky`.

        "write" occurs once per file when a part is closed. "any" matches every operation.
        """
        self._failures.append(_Failure(operation, error, on, sticky))

    def next_publish(
        self,
        *,
        published: bool = True,
        durable: bool = True,
        held: bool = False,
        renamed_early: bool = False,
    ) -> PublishFault:
        """Script the outcome of the next publish. See `PublishFault` for the arguments."""
        fault = PublishFault(published, durable, held, renamed_early)
        self._publishes.append(fault)
        return fault

    def clear(self) -> None:
        """Remove all pending faults. A publish that is already held stays held until released."""
        self._failures.clear()
        self._publishes.clear()

    @property
    def fired(self) -> bool:
        """Whether every requested failure has occurred, which a test should assert."""
        return all(failure.fired for failure in self._failures)

    def check(self, operation: str) -> None:
        """Record an operation, and raise the error that is scheduled for it, if any."""
        self.calls.append(operation)
        for failure in self._failures:
            if failure.operation not in (operation, "any"):
                continue
            failure.on -= 1
            if failure.on == 0 or (failure.sticky and failure.on < 0):
                failure.fired = True
                raise failure.error

    def take_publish(self) -> PublishFault:
        """Record a publish, and return its scripted outcome, or else a successful one."""
        self.calls.append("publish")
        return self._publishes.pop(0) if self._publishes else PublishFault()


# -- parts -----------------------------------------------------------------------------------------


class MemoryDraft(BaseDraft):
    """An unpublished snapshot in memory.

    It adds itself to the disk's `drafts` under a folder name, because servers expect to get one.
    """

    def __init__(self, fence: Fence, drafts: dict[str, Files], faults: Faults) -> None:
        super().__init__(fence)
        self.content: Files = {}
        self._drafts, self._faults = drafts, faults
        drafts[self.name] = self.content

    def part(self, folder: str) -> MemoryPart:
        """Return a writer for a participant's folder in this snapshot."""
        return MemoryPart(folder, self, self._faults)

    def precopy(self, folder: str) -> MemoryPart:
        """Return a writer for writing ahead, which in memory stores nothing."""
        return _MemoryPrecopy(folder, self, self._faults)

    def file_sizes(self) -> dict[str, int]:
        """Return each file's size by path. Raises FileNotFoundError if the draft was deleted."""
        if self.name not in self._drafts:
            raise FileNotFoundError(
                ENOENT, "the folder of this unpublished snapshot was deleted", self.name
            )
        return {path: len(content) for path, content in self.content.items()}

    def write_manifest(self, data: bytes) -> None:
        """Store the manifest among the draft's files."""
        self.content[names.MANIFEST] = data

    def put(self, path: str, content: bytes) -> FileEntry:
        """Simulate a server writing a file. Pass the returned entry to `note` to register it."""
        self.content[path] = content
        return file_entry(path, content)


class MemoryPart:
    """A PartWriter in memory."""

    def __init__(self, folder: str, draft: MemoryDraft, faults: Faults) -> None:
        names.split_path(folder)
        self._folder, self._draft, self._faults = folder, draft, faults
        self._open: dict[str, bytearray] = {}

    @property
    def path(self) -> Path:
        """Always raises `io.UnsupportedOperation`, because the part is not on disk."""
        raise _no_path_error(self._folder)

    def records(self, name: str) -> Callable[[Any], None]:
        """Return a function that appends one record to the new file `<name>.jsonl`."""
        return appender(self._create(f"{name}.jsonl").extend, f"{name}.jsonl")

    def keyed(
        self,
        name: str,
        versions: Mapping[str, Any],
        restored: RestoredRecords | None = None,  # noqa: ARG002
    ) -> tuple[list[str], Callable[[str, Any], None]]:
        """Return all keys as needing to be written, and a function that writes one record.

        In-memory snapshots never reuse the records of an earlier one.
        """
        write = self.records(name)
        return list(versions), lambda _, record: write(record)

    def document(self, name: str, value: Any) -> None:
        """Write one value as the new file `<name>.json`."""
        data = line(value, f"{name}.json")
        self._create(f"{name}.json").extend(data)

    def adopt(self) -> None:
        """Do nothing, because other code cannot write to an in-memory part."""

    async def __aenter__(self) -> Self:
        self._draft.begin_part(self._folder)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._draft.end_part(self._folder)
        if error is not None:
            self._draft.fail(f"writing {self._folder} ended with {error!r}")
            return
        try:
            for path, buffer in self._open.items():
                self._faults.check("write")
                self._draft.note((self._draft.put(path, bytes(buffer)),))
        except BaseException as problem:
            self._draft.fail(f"closing {self._folder} ended with {problem!r}")
            raise

    def _create(self, name: str) -> bytearray:
        """Add an empty file to the part and return its buffer. Raises FileExistsError."""
        path = f"{self._folder}/{name}"
        if path in self._open or path in self._draft.content:
            raise FileExistsError(path)
        return self._open.setdefault(path, bytearray())


class _MemoryPrecopy(MemoryPart):
    """A writer for the time before the pause that stores nothing, since each save writes all."""

    def keyed(self, *_: Any, **__: Any) -> tuple[list[str], Callable[[str, Any], None]]:
        """Request no records, and return a write function that does nothing."""
        return [], lambda *_: None

    async def __aexit__(self, *_: object) -> None:
        self._draft.end_part(self._folder)


def _no_path_error(folder: str) -> OSError:
    """Return the error for asking for the path of an in-memory part."""
    return io.UnsupportedOperation(
        f"part {folder!r} is in memory and has no path: a participant that uses paths needs a "
        f"FolderStore (and in a conformance suite no `virtual_time`)"
    )


class MemorySavedPart(SavedFolder):
    """Reads one part of a published snapshot from `content` instead of a folder."""

    def __init__(self, manifest: Manifest, content: Files, part: str) -> None:
        super().__init__("", manifest.id, part, manifest.files)
        self._files = content

    @property
    def path(self) -> Path:
        """Always raises `io.UnsupportedOperation`, because the part is not on disk."""
        raise _no_path_error(self._part)

    def _content(self, entry: FileEntry) -> Iterator[bytes]:
        """Yield the file's bytes as one chunk."""
        yield self._files[entry.path]


def file_entry(path: str, content: bytes) -> FileEntry:
    """Return the manifest entry for a file, with its size and SHA-256."""
    return FileEntry(path, len(content), hashlib.sha256(content).hexdigest())


# -- the store -------------------------------------------------------------------------------------


@define
class MemoryDisk:
    """The simulated disk, which survives a restart.

    `snapshots`, `drafts` and `quarantine` each have the form {folder: {path: content}}.
    """

    root: str = "memory"
    incarnation: int = 0
    holder: MemoryStore | None = None
    records: list[LineageRecord] = field(factory=list)
    drafts: dict[str, Files] = field(factory=dict)
    snapshots: dict[str, Files] = field(factory=dict)
    quarantine: dict[str, Files] = field(factory=dict)

    def flip(self, snapshot: str, path: str) -> None:
        """Damage a file of a published snapshot by flipping one bit in its middle."""
        content = bytearray(self.snapshots[snapshot][path])
        content[len(content) // 2] ^= 1
        self.snapshots[snapshot][path] = bytes(content)


class MemoryRoot(BaseRoot):
    """Gives one `MemoryStore` access to the snapshots on a simulated disk."""

    def __init__(self, disk: MemoryDisk, store: MemoryStore) -> None:
        super().__init__(Path(disk.root))
        self._disk, self._store = disk, store

    @property
    def taken(self) -> bool:
        """Whether this store was ever opened. It stays True if another store takes the lock."""
        return self.incarnation > 0

    def _acquire_lock(self) -> None:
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
        """Delete unpublished snapshots, and count a new trainer start."""
        self._disk.drafts.clear()
        self.increment_incarnation()

    def increment_incarnation(self) -> None:
        """Take the next incarnation, the number that counts trainer starts."""
        self._disk.incarnation += 1
        self.incarnation = self._disk.incarnation

    def newest_incarnation(self) -> int:
        """Return the number of the latest trainer start or restore on this disk."""
        return self._disk.incarnation

    def snapshots(self) -> list[str]:
        """Return the ids of all published snapshots."""
        return list(self._disk.snapshots)

    def records(self) -> list[LineageRecord]:
        """Return the lineage records, which say what each trainer start continued from."""
        return self._disk.records

    def record(self, sequence: int, restored: str | None, *, on_purpose: bool = False) -> None:
        """Record that the saves from number `sequence` on descend from snapshot `restored`.

        None means a start from nothing. `on_purpose` means that the user chose that snapshot.
        """
        self._disk.records.append(LineageRecord((self.incarnation, sequence), restored, on_purpose))

    def manifest(self, snapshot: str) -> Manifest:
        """Parse a snapshot's manifest, or raise `SnapshotRejected`."""
        try:
            return decode(self._disk.snapshots[snapshot][names.MANIFEST])
        except BadManifest as error:
            raise SnapshotRejected(snapshot, names.MANIFEST, str(error), error.way_out) from error

    def _is_from_this_root(self, snapshot: str) -> bool:
        """Return whether the snapshot has a manifest, which here means that it is this root's."""
        return names.MANIFEST in self._disk.snapshots[snapshot]

    def check(self, manifest: Manifest) -> None:
        """Verify the size and digest of the snapshot's files, or raise `SnapshotRejected`."""
        content = self._disk.snapshots[manifest.id]
        for entry in manifest.files:
            if file_entry(entry.path, content.get(entry.path, b"")) != entry:
                raise SnapshotRejected(manifest.id, entry.path, "its SHA-256 is not the manifest's")

    def saved(self, manifest: Manifest) -> SavedSnapshot:
        """Return a reader for the verified snapshot that has this manifest."""
        content = self._disk.snapshots[manifest.id]
        return manifest.verified(partial(MemorySavedPart, manifest, content))

    def quarantine(self, rejected: Sequence[SnapshotRejected]) -> None:
        """Move the rejected snapshots to the disk's quarantine."""
        for error in rejected:
            self._disk.quarantine[error.snapshot] = self._disk.snapshots.pop(error.snapshot)

    def delete_folder(self, name: str, *, durably: bool = False) -> bool:  # noqa: ARG002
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

    async def _run[T](self, function: Callable[..., T], *arguments: Any) -> T:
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
        """Create an unpublished snapshot for the save with this fencing token."""
        return MemoryDraft(fence, self.disk.drafts, self.faults)

    async def _rename(self, draft: MemoryDraft) -> Publication:
        """Publish the draft, with the delay or failure that `faults` has scripted."""
        fault = self.faults.take_publish()
        if fault.renamed_early:
            self._make_visible(draft)
        await fault.wait()
        if fault.published and draft.fence.incarnation == self.disk.incarnation:
            self._make_visible(draft)
        self.disk.drafts.pop(draft.name, None)
        published = draft.id in self.disk.snapshots
        if not fault.durable:
            self._root.not_durable.add(draft.id)
        return Publication(published, published and fault.durable)

    def _make_visible(self, draft: MemoryDraft) -> None:
        """Move the draft to the published snapshots, unless it was deleted."""
        if self.disk.drafts.pop(draft.name, None) is not None:
            self.disk.snapshots[draft.id] = draft.content
