"""Tracks the files of an unpublished snapshot, and whether it may still be sealed."""

from __future__ import annotations

import asyncio
import datetime
import errno
from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any

from attrs import asdict

from quiesce.fsm.ports.store import Fence, FileEntry, PartWriter, Publication
from quiesce.storage.format import names
from quiesce.storage.format.fingerprint import fingerprint
from quiesce.storage.format.manifest import SCHEMA_VERSION, Manifest, body_of, counts_of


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
    def found(self) -> dict[str, int]:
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
                raise ValueError(f"{self.id}: two different files are entered as {entry.path!r}")

    def begin_part(self, folder: str) -> None:
        """Mark a part as open. Raises OSError once sealing has begun.

        The manifest would not list files that are written later.
        """
        if self._closed:
            raise FileExistsError(errno.EEXIST, names.SEALED, f"{self.id}/{folder}")
        self._writing.append(folder)

    def end_part(self, folder: str) -> None:
        """Mark a participant's folder as no longer being written."""
        self._writing.remove(folder)

    def close(self) -> None:
        """Refuse new parts before sealing. Raises OSError if a part is still being written."""
        self._closed = True
        if self._writing:
            who = ", ".join(sorted(self._writing))
            why = "still being written: leave `async with attempt.part()` before the hook returns"
            raise OSError(errno.EBUSY, why, f"{self.id}/{who}")

    def fail(self, why: str) -> None:
        """Prevent sealing permanently, because a failed fsync cannot be retried safely (F1)."""
        self.failed = self.failed or why

    def check_whole(self) -> None:
        """Raise OSError if the draft was marked as failed."""
        if self.failed is not None:
            raise OSError(errno.EIO, f"this snapshot cannot be sealed: {self.failed}", self.id)

    def check_found(self) -> None:
        """Raise OSError unless the existing files match the registered ones in path and size."""
        found, entered = self.found(), {entry.path: entry.size_bytes for entry in self.files}
        for path in sorted(found.keys() | entered.keys()):
            if found.get(path) != entered.get(path):
                on_disk = f"{found[path]} bytes" if path in found else "missing"
                said = f"{entered[path]} bytes" if path in entered else "not entered by its writer"
                why = f"on disk: {on_disk}; entered: {said} (use adopt or note)"
                raise OSError(errno.EIO, f"{why}, so the snapshot cannot be sealed", path)

    def manifest(self, body: Mapping[str, Any], parent: str | None) -> Manifest:
        """Build the manifest. Raises `BadInput` unless `body` has the keys of `Store.seal`."""
        given = body_of(body)
        return Manifest(
            schema_version=SCHEMA_VERSION,
            id=self.id,
            fence=self.fence,
            parent=parent,
            created_at=datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
            fingerprint=fingerprint(given.topology),
            files=self.files,
            counts=counts_of(self.files),
            **asdict(given, recurse=False),
        )
