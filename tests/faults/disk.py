"""A disk that fails on demand: a shim over the operating system as storage/ sees it."""

from __future__ import annotations

import gc
import os
import shutil
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from attrs import frozen

from quiesce.monitoring import watch
from quiesce.storage.disk import durable, tree

# fmt: off
COUNTED = frozenset({
    "open", "read", "pread", "write", "pwrite", "ftruncate", "fsync", "close", "dup",
    "mkdir", "listdir", "scandir", "lstat", "stat", "fstat", "fchmod", "fchown",
    "link", "rename", "unlink", "rmdir", "utime",
})
# fmt: on
FOR_EVER = 10**9


@frozen
class Fault:
    """A fault that affects one or more consecutive file operations.

    Attributes:
        code: The errno to raise. With 0, operations succeed but a write stores only half its data.
            As on Linux, a failing close still closes the file.
        lasting: The number of operations that are affected.
        lying: Whether a rename that reports failure takes effect anyway.
        stall: A function that the operation waits for before it runs normally.
    """

    code: int = 0
    lasting: int = 1
    lying: bool = False
    stall: Callable[[], None] | None = None


class FaultyDisk:
    """Counts file operations, and starts `fault` at operation number `fail_at`. `heal` ends it.

    Attributes:
        names: The operations so far.
        log: The result of each fsync and rename, as (operation, path, succeeded).
    """

    def __init__(self, fail_at: int, fault: Fault) -> None:
        self.fail_at, self.fault = fail_at, fault
        self.names: list[str] = []
        self.failed: list[str] = []
        self.log: list[tuple[str, str, bool]] = []
        self._healed = False
        self._unnamed: dict[str, int] = {}  # the operation that created each unnamed file

    @property
    def count(self) -> int:
        return len(self.names)

    @property
    def reached(self) -> bool:
        return self.count >= self.fail_at

    def synced_again(self) -> list[str]:
        """Return the paths that were fsynced again after a failure. There must be none (F1)."""
        synced = [(path, fine) for what, path, fine in self.log if what == "fsync"]
        failed = [(place, path) for place, (path, fine) in enumerate(synced, 1) if not fine]
        return [path for place, path in failed if path in dict(synced[place:])]

    def heal(self) -> None:
        self._healed = True

    def install(self, patch: pytest.MonkeyPatch) -> None:
        """Install the shim, and use a single thread so that the Nth operation is deterministic."""
        shim = _Os(self)
        for module in (durable, tree, watch, shutil):
            patch.setattr(module, "os", shim)
        patch.setattr(durable, "renameat2", self._renameat2(durable.renameat2))
        patch.setattr(durable, "fcntl", _Fcntl(self))
        patch.setattr(tree, "DAEMONS", NoThreads())
        patch.setattr(tree, "QUICK_S", float("inf"))

    def call(self, name: str, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        fails = self._fails(name)
        if name == "fsync":
            fine = not (fails and self.fault.code)
            self.log.append((name, self._file_of(arguments[0]), fine))
        if fails and self.fault.stall:
            self.fault.stall()
        if not fails or self.fault.stall:
            result = function(*arguments, **options)
            if name == "open" and os.fstat(result).st_nlink == 0:
                self._unnamed[os.readlink(f"/proc/self/fd/{result}")] = self.count
            return result
        if name == "close":
            function(*arguments)
        if self.fault.code:
            raise OSError(self.fault.code, os.strerror(self.fault.code))
        if name in ("write", "pwrite"):
            fd, data, *place = arguments
            return function(fd, data[: -(-len(data) // 2)], *place)
        return None if name == "close" else function(*arguments, **options)

    def _file_of(self, fd: int) -> str:
        """Identify a file. Linux names an unnamed one by its inode, which the next may reuse."""
        path = os.readlink(f"/proc/self/fd/{fd}")
        return f"{path} of operation {self._unnamed[path]}" if path in self._unnamed else path

    def _renameat2(self, renameat2: Callable[[str, str], int]) -> Callable[[str, str], int]:
        def rename(source: str, target: str) -> int:
            fails = self._fails("renameat2")
            if fails and self.fault.stall:
                self.fault.stall()
            fails = fails and self.fault.code != 0
            code = renameat2(source, target) if not fails or self.fault.lying else 0
            self.log.append(("rename", target, not code and (not fails or self.fault.lying)))
            return self.fault.code if fails else code

        return rename

    def _fails(self, name: str) -> bool:
        self.names.append(name)
        past = self.count - self.fail_at
        if self._healed or not 0 <= past < self.fault.lasting:
            return False
        self.failed.append(name)
        return True


class _Os:
    def __init__(self, disk: FaultyDisk) -> None:
        self._disk = disk

    def __getattr__(self, name: str) -> Any:
        real = getattr(os, name)
        if name not in COUNTED:
            return real
        # It is kept, because shutil.rmtree compares these functions by identity.
        return vars(self).setdefault(name, partial(self._disk.call, name, real))


class _Fcntl:
    def __init__(self, disk: FaultyDisk) -> None:
        self._disk, self._real = disk, durable.fcntl

    def __getattr__(self, name: str) -> Any:
        real = getattr(self._real, name)
        if name != "flock":
            return real
        return lambda *arguments: self._disk.call(name, real, *arguments)


class NoThreads(Executor):
    """An executor that runs each function immediately in the calling thread."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        done: Future[Any] = Future()
        try:
            done.set_result(fn(*args, **kwargs))
        except Exception as error:  # noqa: BLE001  as a pool does
            done.set_exception(error)
        return done


def descriptors(root: Path) -> list[str]:
    """Return the paths that this process has open below `root`, including deleted ones. Collect
    garbage first, so that unreachable files are closed."""
    gc.collect()
    found = []
    for fd in Path("/proc/self/fd").iterdir():
        try:
            found.append(os.readlink(fd))
        except FileNotFoundError:  # This was the descriptor of the listing itself.
            continue
    return sorted(path for path in found if path.startswith(f"{root}/"))
