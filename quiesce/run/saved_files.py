"""Puts the files of a run into its snapshots and its log, so that a bucket has its results too."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from tempfile import TemporaryFile
from typing import NamedTuple

import msgspec

from quiesce.fsm.ports.participant import Attempt, Facts, Participant, Restore
from quiesce.fsm.ports.store import PartWriter, SavedPart
from quiesce.participants.data_plane import log_lines
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.run import results_file, settings, task_log
from quiesce.storage.disk.appender import LineAppender
from quiesce.storage.disk.line_file import write_atomically
from quiesce.storage.parts.shared_log import LogPosition, lines_after, tail_position
from quiesce.util.daemons import to_daemon

FILES = (settings.FILE, results_file.RESULTS_FILE, results_file.RETRIED_FILE, task_log.FILE)
GROWING_FILES = (results_file.RESULTS_FILE, task_log.FILE)
FOLDER_ID_FILE = ".folder_id"
CHUNK_BYTES = 1 << 16


class _Chunk(NamedTuple):
    """A range of a file. Its bytes never change, because files only grow or are replaced."""

    file: str
    inode: int
    offset: int
    size_bytes: int


class SavedFiles(Participant):
    """Saves the files that say which tasks are finished. A save writes only their new chunks.

    Between saves, their new lines go to the row log, whose tail reaches the bucket too (F14.16).
    """

    name = "run_files"

    def __init__(self, folder: Path, plane: LogDataPlane | None = None) -> None:
        self._folder = folder
        self._plane = plane
        self._saved: SavedPart | None = None
        self._tail: LogPosition | None = None  # that of the restored snapshot
        self._logged_bytes: dict[tuple[str, int], int] = {}  # by the name and inode of a saved file
        self._appender = LineAppender[None](self._log_new_lines, "the job's row log")

    async def flush(self) -> None:
        """Return once the log has the files' new lines, which the ledger may then rely on."""
        await self._appender.append(())

    async def cut(self, attempt: Attempt) -> Facts:
        async def write() -> Facts:
            async with attempt.part() as part:
                await attempt.in_thread(partial(self._write, part))
            return {}

        # A task leaves the ledger after its results are written, so they are read after the cut.
        return await attempt.after_release(write)

    async def restore(self, restore: Restore) -> None:
        self._saved = restore.saved()
        self._tail = tail_position(restore.snapshot.facts) if restore.snapshot else None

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
            chunks = self._saved.records("chunks")  # They are in no order.
            for name, offset, text in chain(chunks, self._logged_lines(self._saved)):
                copies[name].seek(offset)
                copies[name].write(text.encode("latin-1"))
            for name, copy in copies.items():
                if copy.tell():
                    copy.seek(0)
                    write_atomically(self._folder / name, copy)
                else:
                    (self._folder / name).unlink(missing_ok=True)
        return True

    def _logged_lines(self, saved: SavedPart) -> Iterator[tuple[str, int, str]]:
        """Yield the name, offset and text of what the tail has added to the saved files."""
        plane = self._plane
        if self._tail is None or plane is None:
            return
        for _, content in lines_after(plane.writer.folder, self._tail, plane.root_key):
            if log_lines.head_of(content).partition == log_lines.FILES:
                line = log_lines.parse_line(content)
                inode, offset, text = msgspec.json.decode(line.row, type=tuple[int, int, str])
                if saved.document("inodes").get(line.key) == inode:
                    yield line.key, offset, text

    async def _log_new_lines(self, _: Sequence[None]) -> None:
        if (plane := self._plane) is not None:
            for name in GROWING_FILES:
                try:
                    new = await to_daemon(self._new_lines, name)
                except KeyError:
                    # A file that has replaced the saved one needs a snapshot first.
                    plane.tail.needs_snapshot.set()
                    continue
                if new:
                    inode, offset, text = new
                    data = msgspec.json.encode(new)
                    await plane.append([log_lines.json_line(log_lines.FILES, name, data)])
                    self._logged_bytes[name, inode] = offset + len(text)

    def _new_lines(self, name: str) -> tuple[int, int, str] | None:
        """Return a file's inode, and the offset and text of its lines that the log lacks.

        Raises:
            KeyError: No snapshot has this file.
        """
        with suppress(FileNotFoundError), open(self._folder / name, "rb") as file:
            inode = os.fstat(file.fileno()).st_ino
            offset = self._logged_bytes[name, inode]
            file.seek(offset)
            data = file.read()
            if lines := data[: data.rfind(b"\n") + 1]:
                return inode, offset, lines.decode("latin-1")
        return None

    def _write(self, part: PartWriter) -> None:
        part.document("folder", self._folder_id())
        with ExitStack() as stack:
            fds = {}
            for name in FILES:
                with suppress(FileNotFoundError):
                    fds[name] = stack.enter_context(open(self._folder / name, "rb")).fileno()
            statuses = {name: os.fstat(fd) for name, fd in fds.items()}
            part.document("inodes", {name: status.st_ino for name, status in statuses.items()})
            for name, status in statuses.items():
                self._logged_bytes.setdefault((name, status.st_ino), status.st_size)
            chunks = {
                f"{chunk.file}@{chunk.offset}": chunk
                for name, status in statuses.items()
                for chunk in _chunks_of(name, status)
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
