"""A disk for simulating power cuts. It logs a file system's writes, and can mount the states that a
power cut could have left.

Everything written before the last flush survives. A real disk may keep any part of the later
writes, so this one tries every prefix and random subsets of their blocks.
"""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from attrs import frozen

from tests.crashes.block_log import Write, written

BLOCK_BYTES = 4096


@frozen
class FileSystem:
    """A file system type. `size` is roughly the smallest that its mkfs accepts."""

    name: str
    size: str
    options: str = "loop"


FILE_SYSTEMS = {
    "ext4": FileSystem("ext4", "16M"),
    "xfs": FileSystem("xfs", "300M", "loop,nouuid"),
    "btrfs": FileSystem("btrfs", "114M"),
}


@frozen
class State:
    """The disk after a power cut at log offset `at`. It has the first `flushed` entries. Of the
    later entries up to number `until`, it has all blocks, or only those listed in `kept`."""

    at: int
    flushed: int
    until: int
    kept: frozenset[int] | None = None


def run(*command: object) -> None:
    words = [str(word) for word in command]
    done = subprocess.run(words, check=False, capture_output=True, text=True)
    if done.returncode:
        raise OSError(f"{' '.join(words)}: {done.stderr.strip()}")


def skip_without(file_system: str) -> None:
    """Skip the test, naming what is missing, if this machine cannot create such a disk."""
    if os.geteuid() != 0:
        pytest.skip("needs root, to mount file systems")
    for device in ("/dev/fuse", "/dev/loop-control"):
        if not os.path.exists(device):
            pytest.skip(f"needs {device}")
    if shutil.which(f"mkfs.{file_system}") is None:
        pytest.skip(f"needs mkfs.{file_system}")
    try:
        import mfusepy  # noqa: F401
    except (ImportError, OSError) as error:  # OSError means that libfuse is missing.
        pytest.skip(f"needs FUSE: {error}")


class Disk:
    """A context manager that mounts a new file system at `live`.

    After `unplug`, `states` yields the states that a power cut could have left, and `after` mounts
    one of them at `live`.
    """

    def __init__(self, folder: Path, file_system: FileSystem) -> None:
        self._folder, self._made = folder, file_system
        self.live, self._view = folder / "live", folder / "view"
        self._log, self._new, self._copy = folder / "log", folder / "new", folder / "copy"
        self._mounted: list[Path] = []
        self._entries: list[Write] = []
        self._server: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Disk:
        self._folder.mkdir()
        try:
            self._mount("-t", "tmpfs", "-o", "size=3g", "quiesce", self._folder)
            self._make()
            self._plug_in()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        """Unmount lazily, because a mount may still be in use after an error."""
        while self._mounted:
            run("umount", "--lazy", self._mounted.pop())
        if self._server is not None and self._server.poll() is None:
            self._server.kill()
            self._server.communicate()

    def _make(self) -> None:
        image = self._folder / "image"
        run("truncate", "-s", self._made.size, image)
        run(f"mkfs.{self._made.name}", "-q", image)
        run("cp", "--sparse=always", image, self._new)

    def _plug_in(self) -> None:
        self.live.mkdir()
        self._view.touch()
        files = [self._folder / "image", self._log, self._view]
        program = [sys.executable, "-m", "tests.crashes.block_log", *map(str, files)]
        self._server = server = subprocess.Popen(program, stdout=subprocess.PIPE)
        assert server.stdout is not None
        assert server.stdout.readline() == b"ready\n"
        self._mounted.append(self._view)
        self._mount("-o", self._made.options, self._view, self.live)
        self._mounted_at = self.now()

    def _mount(self, *arguments: object) -> None:
        run("mount", *arguments)
        self._mounted.append(Path(str(arguments[-1])))

    def _unmount(self) -> None:
        run("umount", self._mounted[-1])
        self._mounted.pop()

    def now(self) -> int:
        """Return the log's size. Every write so far lies before this offset."""
        return self._log.stat().st_size

    @contextlib.contextmanager
    def failing(self) -> Iterator[None]:
        """Fail the writes that contain `REFUSED`, so that the file system's own still succeed."""
        flag = self._log.with_suffix(".failing")
        flag.touch()
        try:
            yield
        finally:
            flag.unlink()

    def unplug(self) -> None:
        self._unmount()
        self._unmount()
        assert self._server is not None
        self._server.communicate()
        self._entries = list(written(self._log))

    def forget_flushes(self) -> None:
        """Simulate a disk that acknowledges flushes without performing them."""
        self._entries = [entry for entry in self._entries if entry.data]

    def states(self, chance: random.Random) -> Iterator[State]:
        """For each write, yield a state with all writes so far and one missing unflushed blocks."""
        flushed, entries = 0, self._entries
        for until, entry in enumerate(entries, start=1):
            if not entry.data:
                flushed = until
            if entry.end <= self._mounted_at:
                continue
            # Skip a full prefix just before a flush. The flush has the same data and promises more.
            if not entry.data or until == len(entries) or entries[until].data:
                yield State(entry.end, flushed, until)
            if (blocks := len(_blocks(entries[flushed:until]))) > 1:
                kept = chance.sample(range(blocks), chance.randrange(blocks))
                yield State(entry.end, flushed, until, frozenset(kept))

    def worst_at(self, at: int) -> State:
        """Return the state that has only what was flushed before this log offset."""
        numbered = enumerate(self._entries, start=1)
        flushed = max(number for number, it in numbered if not it.data and it.end <= at)
        return State(at, flushed, flushed)

    @contextlib.contextmanager
    def after(self, state: State) -> Iterator[Path]:
        """Mount the file system as it is after that power cut. Changes to it are discarded."""
        run("cp", "--sparse=always", self._new, self._copy)
        rest = _blocks(self._entries[state.flushed : state.until])
        if state.kept is not None:
            rest = [rest[number] for number in sorted(state.kept)]
        with self._copy.open("r+b") as image:
            for entry in [*self._entries[: state.flushed], *rest]:
                os.pwrite(image.fileno(), entry.data, entry.offset)
        self._mount("-o", self._made.options, self._copy, self.live)
        try:
            yield self.live
        finally:
            self._unmount()


def _blocks(entries: Iterable[Write]) -> list[Write]:
    return [
        Write(entry.end, entry.offset + at, entry.data[at : at + BLOCK_BYTES])
        for entry in entries
        for at in range(0, len(entry.data), BLOCK_BYTES)
    ]
