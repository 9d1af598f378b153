"""The interface of a snapshot store, such as `storage.FolderStore`.

The engine decides when to write. The store decides how, and enforces rules F1 to F6
(specs/folder.md). Its methods are coroutines, and do their disk work off the event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple, Protocol, Self

from attrs import field, frozen

from quiesce.fsm.ports.outcome import Anchor

MANIFEST_BYTES = 64 << 20  # the size limit of a manifest, which is read into memory at once
TOO_LONG = f"the limit is {MANIFEST_BYTES} bytes. Write large values as a document or as records"


@frozen(order=True)
class Fence:
    """The fencing token of an operation. A greater (incarnation, sequence) is newer (H1).

    `incarnation` counts the trainer's starts and restores, and `sequence` the operations since.
    """

    root: str
    incarnation: int
    sequence: int


@frozen
class FileEntry:
    """One file of a snapshot, with its path relative to the snapshot and its SHA-256 in hex."""

    path: str
    size_bytes: int
    sha256: str


@frozen
class Publication:
    """The result of the rename that publishes a snapshot.

    Attributes:
        published: False means that the draft was moved to the trash, and will never appear.
        durable: Whether the rename is confirmed on disk.
        why: Why the snapshot was not published, for people.
    """

    published: bool
    durable: bool = False
    why: str = field(default="", eq=False)


@frozen
class SnapshotSelector:
    """Which snapshot to restore. The default is the newest that was not abandoned.

    Setting `snapshot` or `anchor` means going back on purpose (R9).

    Attributes:
        snapshot: The snapshot's id, or its path below the root. It may be an abandoned one.
        anchor: Selects the newest snapshot of the current line whose trainer checkpoint it accepts.
    """

    snapshot: str | None = None
    anchor: Callable[[Anchor], bool] | None = None
    description: str = ""  # describes `anchor` in messages

    @property
    def chosen(self) -> bool:
        """Whether the caller asked for a specific snapshot or trainer checkpoint."""
        return self.snapshot is not None or self.anchor is not None


NEWEST = SnapshotSelector()


class Location(NamedTuple):
    """The position of a record's line: a path relative to the snapshot, and a range of bytes."""

    path: str
    offset: int
    length: int


@frozen
class RestoredRecords:
    """Keyed records of the restored snapshot, which the next one can share.

    Attributes:
        saved: The part that they were read from.
        name: Their name in that part.
        records: For each key, the version that equals the saved record, and the record's location.
    """

    saved: SavedPart
    name: str
    records: Mapping[str, tuple[Any, Location]]


@frozen
class LogAccess:
    """What a participant needs to keep a write-ahead log beside the snapshots.

    Attributes:
        root_id: The root's uuid.
        root_key: The store's key, if it signs its snapshots.
        first_incarnation: The incarnation of the last restore that went back on purpose. The logs
            of earlier incarnations are abandoned (R9).
        uploader_of: If the store has a bucket, it takes a log's name and returns a blocking
            function. That uploads the next new lines, and returns whether more may wait.
    """

    root: Path
    root_id: str
    root_key: bytes | None = field(repr=False)
    first_incarnation: int
    uploader_of: Callable[[str], Callable[[], bool]] | None = None


class PartWriter(Protocol):
    """An async context manager that writes one participant's folder in a draft.

    Files are hashed as they are written, and fsynced when the context exits. After an error inside
    the context, the part will not be sealed.
    """

    @property
    def path(self) -> Path:
        """The participant's folder, for code that writes files itself."""

    def records(self, name: str) -> Callable[[Any], None]:
        """Return a function that appends one record to `<name>.jsonl`.

        The function raises `BadValue` for a record that JSON cannot hold without loss (S12).
        """

    def keyed(
        self, name: str, versions: Mapping[str, Any], restored: RestoredRecords | None = None
    ) -> tuple[list[str], Callable[[str, Any], None]]:
        """Begin an incremental write, which skips records unchanged since the last snapshot.

        Args:
            name: The name of the records, as in `records`.
            versions: The version of every record in this snapshot, by key. A version must change
                whenever its record does.
            restored: Records of the restored snapshot, which the first save after a restore can
                reuse.

        Returns:
            The keys of the records to write, and a function that appends a record under its key.
        """

    def document(self, name: str, value: Any) -> None:
        """Write one value as `<name>.json`. Raises `BadValue` if JSON cannot hold it."""

    def adopt(self) -> None:
        """Hash and fsync the files that other code has written below `path`."""

    async def __aenter__(self) -> Self: ...
    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None: ...


class Draft(Protocol):
    """One unpublished snapshot folder."""

    @property
    def id(self) -> str:
        """The id that the snapshot will have once it is published."""

    @property
    def fence(self) -> Fence:
        """The fencing token of the save that writes this snapshot."""

    @property
    def name(self) -> str:
        """The unpublished folder's name below the root, which Gym servers are told to write to."""

    def part(self, folder: str) -> PartWriter:
        """Return a writer for a participant's folder in this snapshot."""

    def precopy(self, folder: str) -> PartWriter:
        """Return a writer that stores a participant's records early, while rollouts still run.

        Records stored with the writer's `keyed` method are written again during the pause only if
        they change. The early copy itself adds nothing to the snapshot, so its failure does not
        abort the save.
        """

    def note(self, files: tuple[FileEntry, ...]) -> None:
        """Register the files that a server wrote itself, with the digests that it computed (F2)."""

    @property
    def size_bytes(self) -> int:
        """The size of all files registered so far, including those shared with other snapshots."""


class SavedPart(Protocol):
    """One participant's folder in a verified snapshot. Reads check the digests again (F2)."""

    @property
    def path(self) -> Path:
        """The folder's path."""

    def records(self, name: str) -> Iterator[Any]:
        """Iterate over the records that were written under this name."""

    def located(self, name: str) -> Iterator[tuple[Any, Location]]:
        """Yield each record written under this name, with its file and byte range."""

    def document(self, name: str) -> Any:
        """Return the value that was written as `<name>.json`."""

    def files(self) -> tuple[FileEntry, ...]:
        """Return the manifest's entries for the files of this part."""


@frozen
class SavedSnapshot:
    """A published and verified snapshot. `part` returns a participant's folder by its name."""

    id: str
    fence: Fence
    anchor: Anchor | None
    facts: Mapping[str, Mapping[str, Any]]
    formats: Mapping[str, int]
    part: Callable[[str], SavedPart]


class Store(Protocol):
    """The storage for a job's snapshots.

    Its methods raise `OSError` for disk errors, and `SnapshotRejected` for an unusable snapshot.
    """

    @property
    def incarnation(self) -> int:
        """The number that increases each time a trainer starts or restores on this store."""

    async def open(self) -> None:
        """Lock the store, increase `incarnation`, and delete unpublished folders (F6)."""

    async def close(self) -> None:
        """Stop the store's work, and release the writer's lock on the root."""

    async def fence(self) -> Fence:
        """Return the fencing token for a new operation, greater than all earlier ones."""

    async def begin(self, fence: Fence) -> Draft:
        """Create the unpublished folder. Raises OSError if the disk is full or not writable."""

    async def seal(self, draft: Draft, body: Mapping[str, Any]) -> None:
        """Write the manifest last, and fsync every file and directory.

        Args:
            body: The manifest's contents, to which the store adds ids, files, digests and counts.
                It has exactly these keys, all serializable as JSON: `topology` (what must be equal
                at a restore), `config`, `anchor` (an `Anchor` or None), `formats` (format versions
                by participant) and `facts` (by participant).
        """

    async def publish(self, draft: Draft) -> Publication:
        """Publish the draft with one rename.

        If the outcome is unknown, this keeps checking until it is known, and never raises (S2).
        """

    async def discard(self, draft: Draft) -> None:
        """Delete an unpublished snapshot, so that it can never be published. Safe to repeat.

        The folder is renamed to the trash first.
        """

    async def newest(
        self,
        topology: Mapping[str, Any],
        formats: Mapping[str, int],
        *,
        if_bad: str,
        wanted: SnapshotSelector = NEWEST,
    ) -> SavedSnapshot | None:
        """Verify and return the newest snapshot that `wanted` selects, if there is one (F3).

        Verification precedes any read. `topology` (each participant's `describe` result) and
        `formats` (its format version) describe the current job, which the snapshot must fit.

        Args:
            if_bad: "raise", or "older" to quarantine a rejected snapshot and try the previous one
                (R2).

        Raises:
            SnapshotRejected: The snapshot is unusable, or the chosen one does not exist. In the
                latter case the message lists those that do.
        """

    async def begin_restore(self, chosen: SavedSnapshot | None) -> Fence:
        """Begin a restore, and return the fencing token that identifies it to the servers.

        The token has a new incarnation, the number that grows at each trainer start or restore.
        Servers therefore treat all existing runs as outdated, whatever their run numbers (R3, R9).

        Args:
            chosen: The snapshot that the caller is going back to, if any. The choice is recorded
                durably before this returns (F6.7).
        """

    async def withdraw(self) -> None:
        """Undo what a rolled-back restore has recorded, so that saves continue as before.

        Only the process that called `begin_restore` calls `withdraw`, even if `begin_restore`
        failed.
        """

    async def take_over(self, fence: Fence, snapshot: str | None) -> SavedSnapshot | None:
        """Open the store to continue another process's restore of `snapshot`, instead of `open`.

        That process has verified the snapshot and unlocked the store. This process reuses the
        incarnation (trainer start number) in `fence`, the restore's fencing token (R8).

        Raises:
            BlockingIOError: Another process holds the store's lock.
            ValueError: Another controller has started since, or that restore has ended.
        """

    async def restored(self, snapshot: SavedSnapshot | None) -> None:
        """Record durably which snapshot the job continues from. None is a fresh start (F6)."""

    async def prune(
        self, kept_anchors: frozenset[int] | None = None, keep_latest: int | None = None
    ) -> None:
        """Delete old snapshots. Call it only after a newer snapshot is durable (F4).

        Args:
            kept_anchors: Steps of trainer checkpoints. The newest snapshot of each step is
                retained.
            keep_latest: How many snapshots to retain in any case. None uses the store's own
                setting.
        """
