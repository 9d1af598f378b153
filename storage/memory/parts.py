"""Writes and reads the parts of an in-memory snapshot."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Callable, Iterator, Mapping
from errno import ENOENT
from pathlib import Path
from typing import Any, Self

from quiesce.fsm.ports.store import Fence, FileEntry, RestoredRecords
from quiesce.storage.base.draft import BaseDraft
from quiesce.storage.format import names
from quiesce.storage.format.jsontext import appender, line
from quiesce.storage.format.manifest import Manifest
from quiesce.storage.memory.faults import Faults
from quiesce.storage.parts.part import SavedFolder

Files = dict[str, bytes]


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

    def found(self) -> dict[str, int]:
        """Return each file's size by path. Raises FileNotFoundError if the draft was deleted."""
        if self.name not in self._drafts:
            raise FileNotFoundError(ENOENT, "the unpublished folder is gone", self.name)
        return {path: len(content) for path, content in self.content.items()}

    def write_manifest(self, data: bytes) -> None:
        self.content[names.MANIFEST] = data

    def put(self, path: str, content: bytes) -> FileEntry:
        """Add a file as a server would, and return its entry for the caller to `note`."""
        self.content[path] = content
        return entry_of(path, content)


class MemoryPart:
    """A PartWriter in memory."""

    def __init__(self, folder: str, draft: MemoryDraft, faults: Faults) -> None:
        names.check_parts(folder)
        self._folder, self._draft, self._faults = folder, draft, faults
        self._open: dict[str, bytearray] = {}

    @property
    def path(self) -> Path:
        """Always raises `io.UnsupportedOperation`, because the part is not on disk."""
        raise _no_path(self._folder)

    def records(self, name: str) -> Callable[[Any], None]:
        """Return a function that appends one record to the new file `<name>.jsonl`."""
        return appender(self._create(f"{name}.jsonl").extend, f"{name}.jsonl")

    def keyed(
        self,
        name: str,
        versions: Mapping[str, Any],
        restored: RestoredRecords | None = None,  # noqa: ARG002
    ) -> tuple[list[str], Callable[[str, Any], None]]:
        """Request every record, because in-memory snapshots share nothing."""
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
    """A precopy that requests no records, because the part writes all of them anyway."""

    def keyed(self, *_: Any, **__: Any) -> tuple[list[str], Callable[[str, Any], None]]:
        """Request no records, and return a write function that does nothing."""
        return [], lambda *_: None

    async def __aexit__(self, *_: object) -> None:
        self._draft.end_part(self._folder)


def _no_path(folder: str) -> OSError:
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
        raise _no_path(self._part)

    def _content(self, entry: FileEntry) -> Iterator[bytes]:
        """Yield the file's bytes as one chunk."""
        yield self._files[entry.path]


def entry_of(path: str, content: bytes) -> FileEntry:
    """Return the manifest entry for a file, with its size and SHA-256."""
    return FileEntry(path, len(content), hashlib.sha256(content).hexdigest())
