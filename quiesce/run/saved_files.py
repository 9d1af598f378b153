"""Puts the files of a run into its snapshots, so that a bucket has its results too."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import NamedTuple

from quiesce.fsm.ports.participant import Attempt, Facts, Participant, Restore
from quiesce.fsm.ports.store import PartWriter, SavedPart
from quiesce.run import results_file, settings, task_log
from quiesce.storage.disk.line_file import write_atomically

FILES = (settings.FILE, results_file.RESULTS_FILE, results_file.RETRIED_FILE, task_log.FILE)
FOLDER_ID_FILE = ".folder_id"
CHUNK_BYTES = 1 << 16


class _Chunk(NamedTuple):
    """A range of a file. Its bytes never change, because files only grow or are replaced."""

    file: str
    inode: int
    offset: int
    size_bytes: int


class SavedFiles(Participant):
    """Saves the files that say which tasks are finished. A save writes only their new chunks."""

    name = "run_files"

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._saved: SavedPart | None = None

    async def cut(self, attempt: Attempt) -> Facts:
        async def write() -> Facts:
            async with attempt.part() as part:
                await attempt.in_thread(partial(self._write, part))
            return {}

        # A task leaves the ledger after its results are written, so they are read after the cut.
        return await attempt.after_release(write)

    async def restore(self, restore: Restore) -> None:
        self._saved = restore.saved()

    def is_from_elsewhere(self) -> bool:
        """Return whether another folder has written the restored snapshot."""
        return self._saved is not None and self._saved.document("folder") != self._folder_id()

    def install(self) -> bool:
        """Replace the folder's files by the restored ones, and return whether it did.

        The folder that wrote the snapshot keeps its own, because they may be newer.
        """
        if self._saved is None or not self.is_from_elsewhere():
            return False
        with ExitStack() as stack:
            copies = {name: stack.enter_context(TemporaryFile(dir=self._folder)) for name in FILES}
            for name, offset, text in self._saved.records("chunks"):  # They are in no order.
                copies[name].seek(offset)
                copies[name].write(text.encode("latin-1"))
            for name, copy in copies.items():
                if copy.tell():
                    copy.seek(0)
                    write_atomically(self._folder / name, copy)
                else:
                    (self._folder / name).unlink(missing_ok=True)
        return True

    def _write(self, part: PartWriter) -> None:
        part.document("folder", self._folder_id())
        with ExitStack() as stack:
            fds = {}
            for name in FILES:
                with suppress(FileNotFoundError):
                    fds[name] = stack.enter_context(open(self._folder / name, "rb")).fileno()
            chunks = {
                f"{chunk.file}@{chunk.offset}": chunk
                for name, fd in fds.items()
                for chunk in _chunks_of(name, os.fstat(fd))
            }
            changed, add = part.keyed("chunks", chunks)
            for key in changed:
                name, _, offset, size_bytes = chunks[key]
                add(key, [name, offset, os.pread(fds[name], size_bytes, offset).decode("latin-1")])

    def _folder_id(self) -> str:
        """Return the random name of this copy of the run, which it gets at first use."""
        path = self._folder / FOLDER_ID_FILE
        if not path.exists():
            write_atomically(path, [os.urandom(16).hex().encode()])
        return path.read_text("latin-1")


def _chunks_of(name: str, status: os.stat_result) -> Iterator[_Chunk]:
    for offset in range(0, status.st_size, CHUNK_BYTES):
        yield _Chunk(name, status.st_ino, offset, min(CHUNK_BYTES, status.st_size - offset))
