"""What the engine needs of a place that keeps snapshots. `storage.FolderStore` is one.

The engine decides *when*; a store decides *how*, and owns rules F1 to F6 (specs/folder.md).
Methods are coroutines: a store does its disk work off the event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple, Protocol, Self

from attrs import field, frozen

from quiesce.fsm.ports.outcome import Anchor

MANIFEST_BYTES = 64 << 20  # at most: what a snapshot says of itself is read whole
TOO_LONG = f"at most {MANIFEST_BYTES} are read again: put what is large into a document or records"


@frozen(order=True)
class Fence:
    """Which attempt a message belongs to. Greater (incarnation, sequence) is newer (H1)."""

    root: str
    incarnation: int
    sequence: int


@frozen
class FileEntry:
    """One file of a snapshot: path below the snapshot's folder, size, SHA-256 in hex."""

    path: str
    size_bytes: int
    sha256: str


@frozen
class Publication:
    """What became of the rename. `published` False: the claim was won, it will never appear.
    why: it is not, in words."""

    published: bool
    durable: bool = False
    why: str = field(default="", eq=False)


@frozen
class Wanted:
    """Which snapshot a restore is to take; with nothing set, the newest of the line in force.

    snapshot: its id, or its path below the root, on the line in force or left behind. anchor: the
    newest of the line in force whose trainer checkpoint it accepts. Set either is a choice: going
    back on purpose (R9).
    """

    snapshot: str | None = None
    anchor: Callable[[Anchor], bool] | None = None
    asked: str = ""  # for people: what `anchor` looks for

    @property
    def chosen(self) -> bool:
        return self.snapshot is not None or self.anchor is not None


NEWEST = Wanted()


class Location(NamedTuple):
    """Where a record's line is: its file's path below the snapshot, and its bytes in that file."""

    path: str
    offset: int
    length: int


@frozen
class RestoredRecords:
    """Keyed records of the restored snapshot, which the next one can share (F8.7).

    Attributes:
        saved: The part that they were read from.
        name: Their name in it.
        records: By key, the version that equals the saved record, and its location.
    """

    saved: SavedPart
    name: str
    records: Mapping[str, tuple[Any, Location]]


@frozen
class LogAccess:
    """What a participant needs to keep a write-ahead log beside the snapshots.

    Attributes:
        key: Authenticates the log. It is derived from the store's key, and cannot sign a snapshot.
        first_incarnation: That of the last restore that went back on purpose. What earlier
            incarnations have logged is abandoned (R9).
    """

    root: Path
    key: bytes = field(repr=False)
    first_incarnation: int


class PartWriter(Protocol):
    """One participant's folder while it is written; files are hashed as they are written,
    fsynced on leaving the context. An error inside leaves a part that will not be sealed."""

    @property
    def path(self) -> Path: ...
    def records(self, name: str) -> Callable[[Any], None]:
        """A function that appends one record to `<name>.jsonl`. It raises `BadValue` for one that
        JSON would lose something of (S12)."""

    def keyed(
        self, name: str, versions: Mapping[str, Any], restored: RestoredRecords | None = None
    ) -> tuple[list[str], Callable[[str, Any], None]]:
        """As `records`, of which only those are written that changed since the last snapshot.

        versions: of all that belong to this one, by key; equal only as long as the record is.
        restored: what need not be written either, in the first save after a restore.
        Returns the keys of those to write, and the function that appends one, by its key.
        """

    def document(self, name: str, value: Any) -> None:
        """Write one value as `<name>.json`. Raises `BadValue` as for a record."""

    def adopt(self) -> None:
        """Digest and fsync files that somebody else wrote below `path`."""

    async def __aenter__(self) -> Self: ...
    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None: ...


class Draft(Protocol):
    """One unpublished snapshot folder."""

    @property
    def id(self) -> str: ...
    @property
    def fence(self) -> Fence: ...
    @property
    def name(self) -> str:
        """The unpublished folder's name below the root: what a Gym server is told to write into."""

    def part(self, folder: str) -> PartWriter: ...
    def precopy(self, folder: str) -> PartWriter:
        """Return a writer whose `keyed` records the part will not have to write again.

        It adds nothing to the snapshot, so a failure in it does not abort the save.
        """

    def note(self, files: tuple[FileEntry, ...]) -> None:
        """Enter files that a server wrote itself, with the digests it computed (F2)."""

    @property
    def size_bytes(self) -> int:
        """Of all files entered so far, those that it shares with other snapshots too."""


class SavedPart(Protocol):
    """One participant's folder in a verified snapshot. Reads check the digests again (F2)."""

    @property
    def path(self) -> Path:
        """The folder's path."""

    def records(self, name: str) -> Iterator[Any]:
        """Iterate over the records that were written under this name."""

    def located(self, name: str) -> Iterator[tuple[Any, Location]]:
        """Like `records`, each with its location."""

    def document(self, name: str) -> Any:
        """Return the value that was written as `<name>.json`."""

    def files(self) -> tuple[FileEntry, ...]:
        """Return the manifest's entries for the files of this part."""


@frozen
class SavedSnapshot:
    """A published snapshot that verified. part: a participant's folder in it, by its name."""

    id: str
    fence: Fence
    anchor: Anchor | None
    facts: Mapping[str, Mapping[str, Any]]
    formats: Mapping[str, int]
    part: Callable[[str], SavedPart]


class Store(Protocol):
    """Begin, seal, publish, discard; newest, begin_restore, restored; open and close.

    Errors are `OSError` for the disk, `SnapshotRejected` for a snapshot that may not be used.
    """

    @property
    def incarnation(self) -> int: ...
    async def open(self) -> None:
        """Take the root (one writer), raise the incarnation, sweep what nobody published (F6)."""

    async def close(self) -> None: ...
    async def fence(self) -> Fence:
        """The fence of a new operation: the next sequence of this incarnation."""

    async def begin(self, fence: Fence) -> Draft:
        """Make the unpublished folder. OSError: no room, not writable."""

    async def seal(self, draft: Draft, body: Mapping[str, Any]) -> None:
        """Manifest last; every file and directory fsynced.

        body: exactly the keys `topology` (what must be equal at restore), `config`, `anchor`
        (an Anchor or None), `formats` (participant: format version) and `facts` (participant:
        its facts); all JSON-able. The store adds ids, files, digests and counts.
        """

    async def publish(self, draft: Draft) -> Publication:
        """One rename. Never raises for an unknown outcome: it looks until it knows (S2)."""

    async def discard(self, draft: Draft) -> None:
        """Claim the folder (rename to trash), then delete it. Safe to repeat."""

    async def newest(
        self,
        topology: Mapping[str, Any],
        formats: Mapping[str, int],
        *,
        if_bad: str,
        wanted: Wanted = NEWEST,
    ) -> SavedSnapshot | None:
        """The newest snapshot that is wanted, verified whole before anything is read from it (F3).

        if_bad: "raise", or "older" to quarantine a rejected one and try the one before (R2).
        Raises SnapshotRejected for one that is wanted and not there, naming those that are.
        """

    async def begin_restore(self, chosen: SavedSnapshot | None) -> Fence:
        """The fence of a restore, in an incarnation that nothing was done in yet: runs of the one
        before are older, whatever their numbers (R3, R9).

        chosen: going back to it is recorded durably before this returns (F6.7).
        """

    async def withdraw(self) -> None:
        """The restore was rolled back: what it recorded since `begin_restore` holds no longer, and
        saves go on as before. Only by whom `begin_restore` was called, also if that failed."""

    async def take_over(self, fence: Fence, snapshot: str | None) -> SavedSnapshot | None:
        """Instead of `open`: go on in the incarnation of `fence`, which began a restore of
        `snapshot` in another process and has let the root go (R8).

        Raises BlockingIOError while somebody has the root, ValueError when another controller
        began since, or that restore is over. The snapshot was verified by the one who began.
        """

    async def restored(self, snapshot: SavedSnapshot | None) -> None:
        """Record durably which snapshot this incarnation goes on from (F6)."""

    async def prune(
        self, kept_anchors: frozenset[int] | None = None, keep_latest: int | None = None
    ) -> None:
        """Retention: only after a newer snapshot is durable (F4).

        kept_anchors: trainer steps of which the newest snapshot is kept; None: of none.
        keep_latest: how many are kept in any case; None: as many as the store was made with.
        """
