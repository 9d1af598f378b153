"""Folders that belong to a living process: the next one finds what a dead one left (P12)."""

from __future__ import annotations

import contextlib
import fcntl
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from quiesce.participants.sandbox.port import SandboxError
from quiesce.storage.disk import durable


class Claim:
    """A locked folder. The kernel lets go of the lock when its process dies. Raises
    BlockingIOError if another process has it."""

    def __init__(self, path: Path) -> None:
        self.path, self._fd = path, os.open(path, durable.DIRECTORY)
        with durable.or_closed(self._fd):
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def release(self) -> None:
        """Leave it to the next sweep. Safe to repeat."""
        fd, self._fd = self._fd, -1
        durable.close(fd)

    def remove(self) -> None:
        """With coreutils: they follow no link, and no tree is too deep for them."""
        try:
            for command in (("chmod", "-R", "u+rwX"), ("rm", "-rf", "--one-file-system")):
                done = subprocess.run([*command, self.path], capture_output=True, check=False)
            if done.returncode:
                raise SandboxError(f"cannot remove {self.path}: {done.stderr[:300]!r}")
        finally:
            self.release()


class Scratch:
    """The claims of one kind. parent: the default is the temporary folder. Every method touches
    the disk."""

    def __init__(self, parent: Path | str | None, kind: str) -> None:
        above = Path(parent or tempfile.gettempdir()).expanduser().absolute()
        self.path = above / f"quiesce-{kind}-{os.geteuid()}"

    def claim(self, name: str) -> Claim:
        with self._alone():
            (self.path / name).mkdir(0o700)
            return Claim(self.path / name)

    def abandoned(self) -> Iterator[Claim]:
        """Those whose process is gone. The caller removes or releases each."""
        with self._alone():
            names = os.listdir(self.path)
        for name in names:
            with contextlib.suppress(BlockingIOError, FileNotFoundError, NotADirectoryError):
                yield Claim(self.path / name)

    @contextlib.contextmanager
    def _alone(self) -> Iterator[None]:
        """A new folder is locked before a sweep can see it."""
        self.path.mkdir(0o700, parents=True, exist_ok=True)
        with durable.opened(os.open(self.path, durable.DIRECTORY)) as fd:
            status = os.fstat(fd)
            if status.st_uid != os.geteuid() or status.st_mode & 0o077:
                raise SandboxError(f"{self.path} must be yours alone: give another `scratch`")
            fcntl.flock(fd, fcntl.LOCK_EX)
            yield
