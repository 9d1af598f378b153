"""Scratch folders that a process locks, so that others can find them once it has died."""

from __future__ import annotations

import contextlib
import fcntl
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from quiesce.sandboxes.backends.port import SandboxError
from quiesce.storage.disk import durable


def is_in_memory(folder: Path | str) -> bool:
    """Return whether files in this folder, which need not exist yet, take memory and no disk."""
    path = Path(folder).expanduser().absolute()
    existing = next(above for above in (path, *path.parents) if os.path.exists(above))
    found = subprocess.run(["stat", "-fc%T", existing], capture_output=True, check=False)
    return found.stdout.strip() in (b"tmpfs", b"ramfs")


class LockedFolder:
    """An exclusive lock on a folder, which the kernel releases when the process dies.

    The constructor raises BlockingIOError if the folder is already locked.
    """

    def __init__(self, path: Path) -> None:
        self.path, self._fd = path, os.open(path, durable.DIRECTORY)
        with durable.close_on_error(self._fd):
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def release(self) -> None:
        """Unlock the folder and leave it for the next cleanup. This is idempotent."""
        fd, self._fd = self._fd, -1
        durable.close(fd)

    def remove(self) -> None:
        """Delete and unlock the folder, using coreutils because they handle links and any depth."""
        try:
            for command in (("chmod", "-R", "u+rwX"), ("rm", "-rf", "--one-file-system")):
                done = subprocess.run([*command, self.path], capture_output=True, check=False)
            if done.returncode:
                raise SandboxError(f"cannot remove {self.path}: {done.stderr[:300]!r}")
        finally:
            self.release()


class Scratch:
    """A host folder with a locked subfolder for each sandbox. All methods do blocking I/O.

    Args:
        parent: Where to create it. The default is the temporary folder.
    """

    def __init__(self, parent: Path | str | None, kind: str) -> None:
        above = Path(parent or tempfile.gettempdir()).expanduser().absolute()
        self.path = above / f"quiesce-{kind}-{os.geteuid()}"

    def claim(self, name: str) -> LockedFolder:
        """Create a private subfolder with this name, and return the lock on it."""
        with self.locked():
            (self.path / name).mkdir(0o700)
            return LockedFolder(self.path / name)

    def abandoned(self) -> Iterator[LockedFolder]:
        """Lock and yield each folder whose process is gone. The caller removes or releases it."""
        with self.locked():
            names = os.listdir(self.path)
        for name in names:
            with contextlib.suppress(BlockingIOError, FileNotFoundError, NotADirectoryError):
                yield LockedFolder(self.path / name)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Lock the scratch folder, so that no cleanup sees a new folder before it is claimed."""
        self.path.mkdir(0o700, parents=True, exist_ok=True)
        with durable.closing(os.open(self.path, durable.DIRECTORY)) as fd:
            status = os.fstat(fd)
            if status.st_uid != os.geteuid() or status.st_mode & 0o077:
                raise SandboxError(
                    f"{self.path} must be owned by you, with no access for other users. Choose "
                    "another `scratch` folder"
                )
            fcntl.flock(fd, fcntl.LOCK_EX)
            yield
